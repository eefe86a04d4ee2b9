//! Real replicas as processes on the loopback interface: what clients, peers, operators and Kubernetes see of them.
//!
//! | module | what is shown |
//! |---|---|
//! | [`serving`] | requests through any replica, also while replicas die and come back |
//! | [`admin`] | genesis, tokens, health, metrics, reflection |
//! | [`members`] | replicas that are lost, replaced, added and removed while clients write |
//! | [`peers`] | who may join the conversation between replicas |
//! | [`attacks`] | clients and peers that want to take a replica's memory, places and time |
//! | [`limits`] | frames, connections and bytes that are too many or make no sense |
//! | [`seeing`] | what those see who look at a service: request ids in logs, metrics |
//! | [`snapshots`] | snapshots that are asked for, and what they are for |
//! | [`divergence`] | a state that is not that of the others |
//! | [`starting`] | why a replica does not start, and what it says then |
//! | [`stopping`] | a leader that is told to stop hands over |
//! | [`threads`] | a thread that panics or stands still |
//! | [`losing`] | data that is damaged or gone while a replica runs, or before it starts |
//! | [`unreadable`] | snapshots that rot where the log was cut |

mod admin;
mod attacks;
mod bystander;
mod divergence;
mod limits;
mod losing;
mod members;
mod peers;
mod seeing;
mod service;
mod serving;
mod snapshots;
mod starting;
mod stopping;
mod threads;
mod unreadable;

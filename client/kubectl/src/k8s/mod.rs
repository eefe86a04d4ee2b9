//! Access to a service on Kubernetes, with the user's kubeconfig and permissions.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`access`] | connects to the cluster and selects the service |
//! | [`forward`] | reaches the replicas through port forwarding |
//! | [`gather`] | reads the service's objects for `why` and `bundle` |

pub mod access;
pub mod forward;
pub mod gather;

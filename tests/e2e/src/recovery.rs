//! The recovery table: for each injected fault, the time to recover and the pause that the client observed.

use std::fmt;
use std::time::Duration;

use crate::client_pod::Report;

/// A fault that is injected into one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The pod is deleted. It receives SIGTERM, and Kubernetes creates a new one.
    Deleted,
    /// The process receives SIGKILL, and Kubernetes restarts the container.
    Killed,
    /// The node is powered off and on again.
    NodeOff,
    /// The PersistentVolumeClaim and the pod are deleted, so a new replica must replace the old one.
    VolumeDestroyed,
}

impl Fault {
    /// Returns the name that the table shows.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Deleted => "deleted",
            Fault::Killed => "killed",
            Fault::NodeOff => "node off",
            Fault::VolumeDestroyed => "disk lost",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The leader.
    Leader,
    /// A follower.
    Follower,
    /// All replicas at once.
    All,
    /// The operator.
    Operator,
    /// The custom resource, which was edited or scaled.
    Resource,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Target::Leader => "leader",
            Target::Follower => "follower",
            Target::All => "all",
            Target::Operator => "operator",
            Target::Resource => "resource",
        })
    }
}

/// One row of the table.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The name of the fault.
    pub fault: &'static str,
    /// The target of the fault.
    pub target_role: Target,
    /// The affected pod, or the operation that the fault interrupted.
    pub place: String,
    /// Whether the container had restarted before, in which case Kubernetes backs off for 10 s.
    pub delayed: bool,
    /// The time from the fault, or from power-on, until the resource and all pods were ready.
    pub recovered: Duration,
    /// The client's report.
    pub report: Report,
}

/// The rows of the table in chronological order.
#[derive(Debug, Default)]
pub struct Recoveries {
    rows: Vec<Recovery>,
}

impl Recoveries {
    /// Adds a row.
    pub fn add(&mut self, recovery: Recovery) {
        self.rows.push(recovery);
    }

    /// Adds the rows of another test.
    pub fn append(&mut self, mut other: Recoveries) {
        self.rows.append(&mut other.rows);
    }

    /// Prints the table unless it is empty.
    pub fn print(&self) {
        if self.rows.is_empty() {
            return;
        }
        println!("\nrecoveries under continuous writes:");
        println!("fault      where      target    ready again  longest gap  acknowledged  unknown  errors");
        self.rows.iter().for_each(|row| println!("{row}"));
        println!("ready again: from the fault, or from power-on, until all pods and the resource are Ready");
        println!("          *: includes the 10 s back-off of Kubernetes for a container that restarted before\n");
    }
}

impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Recovery { fault, target_role, place, delayed, recovered, report } = self;
        let Report { acknowledged, unknown, errors, longest_gap_ms, .. } = report;
        let mark = if *delayed { '*' } else { ' ' };
        let seconds = recovered.as_secs_f64();
        write!(
            f,
            "{fault:<9}  {place:<9}  {target_role:<8}  {seconds:>9.1} s{mark} {longest_gap_ms:>8} ms  \
             {acknowledged:>12}  {unknown:>7}  {errors:>6}"
        )
    }
}

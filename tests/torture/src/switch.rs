//! A network namespace for each replica, connected to one bridge (the switch) by a virtual cable.
//!
//! Pulling a cable drops packets silently, as a broken switch does, and neither kernel is notified. In contrast, a
//! proxy of [`crate::network`] still acknowledges at the TCP level the bytes that it holds back. Clients and proxies
//! use the switch's address. Everything here disappears with the last process in this program's namespaces.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use lockstep_bench::BenchError;

use crate::command;

/// The address of the switch, where clients and proxies run.
pub(crate) const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 53, 255, 254));

/// Creates the switch.
///
/// # Errors
/// This program is not in private network and mount namespaces, or lacks the privileges to configure them.
pub(crate) fn start() -> Result<(), BenchError> {
    for kind in ["mnt", "net"] {
        let of = |process: &str| fs::read_link(format!("/proc/{process}/ns/{kind}")).ok();
        if of("self") == of("1") {
            let remedy = "start it with tests/torture/run, or with unshare --mount --net";
            return Err(BenchError::Failed(format!("--own-namespaces would modify the host's namespaces: {remedy}")));
        }
    }
    // Namespace names are files under /run. A private /run hides them from the host.
    run("mount", "-t tmpfs tmpfs /run")?;
    run("ip", "link set lo up")?;
    // Set a fixed MAC address. Otherwise the bridge takes that of a port, and changes it when that cable is pulled.
    run("ip", "link add switch address 02:00:00:00:00:01 type bridge")?;
    run("ip", &format!("address add {ADDRESS}/16 dev switch"))?;
    run("ip", "link set switch up")
}

/// A replica's network namespace and its link to the switch.
pub(crate) struct Cable(String);

impl Cable {
    /// Creates the namespace and its link, and assigns `address` to it.
    pub(crate) fn create(group: u8, replica: usize, address: IpAddr) -> Result<Self, BenchError> {
        let name = format!("g{group}r{replica}");
        run("ip", &format!("netns add {name}"))?;
        run("ip", &format!("link add {name} type veth peer name eth0 netns {name}"))?;
        run("ip", &format!("-n {name} address add {address}/16 dev eth0"))?;
        run("ip", &format!("-n {name} link set eth0 up"))?;
        run("ip", &format!("-n {name} link set lo up"))?;
        run("ip", &format!("link set {name} up"))?;
        run("ip", &format!("link set {name} master switch"))?;
        Ok(Cable(name))
    }

    /// Returns the command prefix that runs a program in this namespace.
    pub(crate) fn enter(&self) -> [String; 3] {
        ["nsenter".to_owned(), format!("--net=/run/netns/{}", self.0), "--".to_owned()]
    }

    /// Reconnects the cable.
    pub(crate) fn plug(&self) -> Result<(), BenchError> {
        run("bridge", &format!("link set dev {} state forwarding", self.0))
    }

    /// Disconnects the cable, so that all packets are dropped.
    pub(crate) fn pull(&self) -> Result<(), BenchError> {
        // Do not use `ip link set … type bridge_slave`. It emits a link change event, on which the bridge enables the
        // port again.
        run("bridge", &format!("link set dev {} state disabled", self.0))
    }
}

fn run(program: &str, arguments: &str) -> Result<(), BenchError> {
    command::run(Command::new(program).args(arguments.split(' ')))
}

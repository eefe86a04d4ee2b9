//! A network namespace for each replica, at the end of a cable to one switch. Who pulls the cable leaves both sides without a word: the
//! kernel of neither learns of it, as with a broken switch, while the proxy of [`crate::network`] takes what it holds back.
//! Clients and proxies stand at the switch. All of it goes with the last process of this program's own namespaces.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use lockstep_bench::BenchError;

use crate::command;

/// Where clients and proxies are.
pub(crate) const HERE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 53, 255, 254));

/// Sets up the switch.
///
/// # Errors
/// This program has no network and mount namespaces of its own, or no right to use them.
pub(crate) fn start() -> Result<(), BenchError> {
    for kind in ["mnt", "net"] {
        let of = |process: &str| fs::read_link(format!("/proc/{process}/ns/{kind}")).ok();
        if of("self") == of("1") {
            let way_out = "start it with tests/torture/run, or with unshare --mount --net";
            return Err(BenchError::Failed(format!("--own-namespaces harms those of the machine: {way_out}")));
        }
    }
    // The names of namespaces are files there, which nobody else is to see.
    run("mount", "-t tmpfs tmpfs /run")?;
    run("ip", "link set lo up")?;
    // An address of its own: it would take that of a cable, and another one with each that is pulled.
    run("ip", "link add switch address 02:00:00:00:00:01 type bridge")?;
    run("ip", &format!("address add {HERE}/16 dev switch"))?;
    run("ip", "link set switch up")
}

/// The cable of a replica, and the namespace at its end.
pub(crate) struct Cable(String);

impl Cable {
    /// Lays it: the replica has this address.
    pub(crate) fn lay(group: u8, replica: usize, address: IpAddr) -> Result<Self, BenchError> {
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

    /// What a program is started with so that it runs at the end of the cable.
    pub(crate) fn enter(&self) -> [String; 3] {
        ["nsenter".to_owned(), format!("--net=/run/netns/{}", self.0), "--".to_owned()]
    }

    /// Plugs it in again.
    pub(crate) fn plug(&self) -> Result<(), BenchError> {
        run("bridge", &format!("link set dev {} state forwarding", self.0))
    }

    /// From now on nothing passes.
    pub(crate) fn pull(&self) -> Result<(), BenchError> {
        // Not `ip link set … type bridge_slave`: that announces a change of the link, upon which the switch lets it through again.
        run("bridge", &format!("link set dev {} state disabled", self.0))
    }
}

fn run(program: &str, arguments: &str) -> Result<(), BenchError> {
    command::run(Command::new(program).args(arguments.split(' ')))
}

//! The one-line description of a plan.

use std::fmt;

use super::{Faults, MILLISECOND, Plan, SECOND};

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} replicas, {} clients, heartbeat {} ms, election {} ms, round trip {} ms, window {}, segments {} KiB, \
             snapshots every {} bytes, {} sessions, {} reply bytes, chaos {} s; mean fault intervals (µs):",
            self.replicas,
            self.clients.count,
            self.consensus.heartbeat / MILLISECOND,
            self.consensus.election / MILLISECOND,
            self.round_trip / MILLISECOND,
            self.consensus.window,
            self.segment_bytes >> 10,
            self.snapshot_bytes,
            self.sessions_max,
            self.reply_bytes_max,
            self.chaos as f64 / SECOND as f64,
        )?;
        let Faults {
            partition,
            crash,
            blackout,
            hand_over,
            hang,
            pause,
            wall_jump,
            client_crash,
            client_cut,
            disk_loss,
            restore,
            reconfigure,
            bit_flip,
            corruption,
            disk_errors,
            misread,
        } = &self.faults;
        let faults = [
            ("partition", partition),
            ("crash", crash),
            ("blackout", blackout),
            ("leadership transfer", hand_over),
            ("hang", hang),
            ("pause", pause),
            ("clock jump", wall_jump),
            ("client crash", client_crash),
            ("client partition", client_cut),
            ("disk loss", disk_loss),
            ("restore", restore),
            ("membership change", reconfigure),
            ("bit flip", bit_flip),
            ("corruption", corruption),
            ("disk errors", disk_errors),
            ("misdirected read", misread),
        ];
        faults
            .iter()
            .filter_map(|(name, mean)| mean.map(|mean| (name, mean)))
            .try_for_each(|(name, mean)| write!(f, " {name} {mean}"))?;
        if self.spills {
            write!(f, "; states spill to the disk")?;
        }
        if let Some(time) = self.format_change {
            write!(f, "; snapshots change their format after {time}")?;
        }
        if self.break_transfer > 0 {
            write!(f, "; {} % of snapshot chunks interrupt their transfer", self.break_transfer)?;
        }
        if self.quorum_damage {
            f.write_str("; a quorum of disks may be damaged")?;
        }
        if self.scenario.is_byzantine() {
            write!(f, "; {}", self.byzantine)?;
        }
        if let Some(etcd) = self.etcd {
            write!(f, "; {etcd}")?;
        }
        if let Some(machine) = self.machine {
            write!(f, "; {machine}")?;
        }
        Ok(())
    }
}

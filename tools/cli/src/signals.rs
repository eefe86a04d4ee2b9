//! The signals that stop a long-running command.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A signal that stops this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupt {
    /// SIGINT.
    CtrlC,
    /// SIGTERM.
    Terminate,
    /// SIGHUP, sent when the terminal closes.
    HangUp,
}

impl Interrupt {
    /// Returns the conventional exit code: 128 plus the signal number.
    pub fn code(self) -> u8 {
        match self {
            Interrupt::HangUp => 129,
            Interrupt::CtrlC => 130,
            Interrupt::Terminate => 143,
        }
    }
}

/// A listener for every [`Interrupt`].
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
}

impl Signals {
    pub fn new() -> io::Result<Self> {
        Ok(Signals {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    pub async fn next(&mut self) -> Interrupt {
        tokio::select! {
            _ = self.interrupt.recv() => Interrupt::CtrlC,
            _ = self.terminate.recv() => Interrupt::Terminate,
            _ = self.hang_up.recv() => Interrupt::HangUp,
        }
    }
}

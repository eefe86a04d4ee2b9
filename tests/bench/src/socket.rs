//! The load generator's non-blocking socket, with or without TLS.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use lockstep_tls::Certificates;
use rustls::ClientConnection;

/// The ciphertext that one read takes from the socket. Its plaintext must fit into the caller's buffer, because `poll`
/// would not report the rest.
const CIPHERTEXT_BYTES: usize = 128 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// A connected socket.
pub(crate) struct Socket {
    tcp: TcpStream,
    /// The TLS state, and a buffer for ciphertext.
    tls: Option<(ClientConnection, Vec<u8>)>,
}

impl Socket {
    /// Connects, and completes the handshake if there are certificates.
    pub(crate) fn connect(address: SocketAddr, certificates: Option<&Certificates>) -> io::Result<Self> {
        let mut tcp = TcpStream::connect(address)?;
        tcp.set_nodelay(true)?;
        let mut tls = None;
        if let Some(certificates) = certificates {
            let config = certificates.current().client_config();
            let mut connection = ClientConnection::new(config, address.ip().into()).map_err(io::Error::other)?;
            // The limit on requests in flight bounds the output.
            connection.set_buffer_limit(None);
            tcp.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
            connection.complete_io(&mut tcp)?;
            tls = Some((connection, vec![0; CIPHERTEXT_BYTES]));
        }
        tcp.set_nonblocking(true)?;
        Ok(Socket { tcp, tls })
    }

    /// Returns true if there is ciphertext that the socket has not accepted yet.
    pub(crate) fn is_writing(&self) -> bool {
        self.tls.as_ref().is_some_and(|(tls, _)| tls.wants_write())
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.tcp.as_fd()
    }
}

impl Read for Socket {
    /// Reads from the socket once.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some((tls, ciphertext)) = &mut self.tls else { return self.tcp.read(buffer) };
        let count = self.tcp.read(ciphertext)?;
        let (mut rest, mut filled) = (&ciphertext[..count], 0);
        while !rest.is_empty() && tls.read_tls(&mut rest)? > 0 {
            let plaintext = tls.process_new_packets().map_err(io::Error::other)?.plaintext_bytes_to_read();
            tls.reader().read_exact(&mut buffer[filled..filled + plaintext])?;
            filled += plaintext;
        }
        if count > 0 && filled == 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(filled) }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some((tls, _)) => tls.writer().write(bytes),
            None => self.tcp.write(bytes),
        }
    }

    /// Writes as much ciphertext as the socket accepts.
    fn flush(&mut self) -> io::Result<()> {
        while let Some((tls, _)) = self.tls.as_mut().filter(|(tls, _)| tls.wants_write()) {
            match tls.write_tls(&mut self.tcp) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }
}

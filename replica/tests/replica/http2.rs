//! HTTP/2 clients that can do what tonic's cannot: send single frames, ignore deadlines and leave responses unread.

use bytes::Bytes;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::http;

use crate::service::TIMEOUT;

/// The HTTP/2 client preface and an empty SETTINGS frame.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
// HTTP/2 frame types.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RESET: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GO_AWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;
// HTTP/2 frame flags.
pub const END_STREAM: u8 = 1;
pub const ACK: u8 = 1;
pub const END_HEADERS: u8 = 4;

/// Encodes an HTTP/2 frame.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("the length fits in u32").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes the headers of a call in HPACK, without the dynamic table.
pub fn headers(path: &str) -> Vec<u8> {
    let length = u8::try_from(path.len()).expect("the length fits in u8");
    [&[0x83, 0x86, 0x04, length][..], path.as_bytes(), b"\x0f\x10\x10application/grpc"].concat()
}

/// Encodes a message with its gRPC length prefix.
pub fn framed(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).expect("the length fits in u32").to_be_bytes();
    [&[0][..], &length, &message.encode_to_vec()].concat()
}

/// Opens connections that send `what` and then stay silent.
pub async fn idle_connections(what: &'static [u8], address: String, count: usize) -> Vec<TcpStream> {
    let mut held = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(&address).await.expect("the port is open");
        // The replica may already have closed the connection.
        let _ = stream.write_all(what).await;
        held.push(stream);
    }
    held
}

/// Opens a connection with a flow-control window of `window` bytes per response.
pub async fn connect(address: &str, window: u32) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(address).await.expect("the port is open");
    let mut client = h2::client::Builder::new();
    let (calls, connection) =
        client.initial_window_size(window).handshake(stream).await.expect("complete the HTTP/2 handshake");
    tokio::spawn(connection);
    calls
}

/// An open call: its response and its request body.
pub type Call = (ResponseFuture, SendStream<Bytes>);

/// Starts a call and sends `bytes`.
pub async fn begin(calls: &SendRequest<Bytes>, path: &str, bytes: Bytes, ends: bool) -> Call {
    let request = http::Request::post(format!("http://replica{path}")).header("content-type", "application/grpc");
    let request = request.header("te", "trailers").body(()).expect("a request");
    let mut calls = calls.clone().ready().await.expect("the connection is up");
    let (answer, mut body) = calls.send_request(request, false).expect("a new stream");
    body.send_data(bytes, ends).expect("a new stream");
    (answer, body)
}

/// A connection on which the test writes and reads each frame itself.
pub struct Frames(BufReader<TcpStream>);

impl Frames {
    pub async fn connect(address: &str) -> Self {
        Frames(BufReader::new(TcpStream::connect(address).await.expect("the port is open")))
    }

    /// Completes the handshake, with a flow-control window of `window` bytes per response.
    pub async fn open(address: &str, window: u32) -> Self {
        const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
        let mut frames = Frames::connect(address).await;
        let settings = frame(SETTINGS, 0, 0, &[&INITIAL_WINDOW_SIZE[..], &window.to_be_bytes()].concat());
        frames.send(&[PREFACE, &settings].concat()).await;
        frames.receive(SETTINGS, 0).await;
        frames.send(&frame(SETTINGS, ACK, 0, &[])).await;
        frames.round_trip().await;
        frames
    }

    pub async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.expect("the connection is open");
    }

    /// Sends frames and waits until the replica has processed them or has closed the connection.
    pub async fn send_unless_closed(&mut self, bytes: &[u8]) {
        if self.0.write_all(&[bytes, &frame(PING, 0, 0, b"the test")].concat()).await.is_ok() {
            while self.next().await.is_ok_and(|(_, payload)| payload != b"the test") {}
        }
    }

    /// Returns the header and the payload of the next frame.
    pub async fn next(&mut self) -> std::io::Result<([u8; 9], Vec<u8>)> {
        let mut head = [0; 9];
        timeout(TIMEOUT, self.0.read_exact(&mut head)).await.expect("a frame arrives")?;
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        self.0.read_exact(&mut payload).await?;
        Ok((head, payload))
    }

    /// Waits until the replica has processed everything that was sent.
    pub async fn round_trip(&mut self) {
        self.send(&frame(PING, 0, 0, b"the test")).await;
        while self.receive(PING, 0).await != b"the test" {}
    }

    /// Returns the payload of the next frame of this kind on this stream. Panics at an unexpected GOAWAY.
    pub async fn receive(&mut self, kind: u8, stream: u32) -> Vec<u8> {
        loop {
            let (head, payload) = self.next().await.expect("the connection is open");
            if head[3] == kind && head[5..] == stream.to_be_bytes() {
                return payload;
            }
            assert_ne!(head[3], GO_AWAY, "{}", payload.escape_ascii());
        }
    }
}

/// Encodes the frames of a unary call.
pub fn unary(stream: u32, path: &str, message: &impl Message) -> Vec<u8> {
    [frame(HEADERS, END_HEADERS, stream, &headers(path)), frame(DATA, END_STREAM, stream, &framed(message))].concat()
}

/// Removes the first complete message from the bytes of a response.
pub fn take_message<M: Message + Default>(bytes: &mut Vec<u8>) -> Option<M> {
    let ([_flag, length @ ..], rest) = bytes.split_first_chunk::<5>()?;
    let length = u32::from_be_bytes(*length) as usize;
    let message = M::decode(rest.get(..length)?).expect("a valid message");
    bytes.drain(..5 + length);
    Some(message)
}

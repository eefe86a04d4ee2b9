//! Calls whose `:authority` is not a host and a port, as etcd's older Go clients send them.

use tokio::io::{AsyncReadExt, duplex};
use tonic::codegen::http::Request;

use super::{get, put_request, start};
use crate::http2::{DATA, END_HEADERS, END_STREAM, Frames, HEADERS, PREFACE, RESET, frame, framed, headers};

const PUT: &str = "/etcdserverpb.KV/Put";
const IRREGULAR: [&str; 4] =
    ["#initially=[127.0.0.1:2379;127.0.0.2:2379]", "http://127.0.0.1:2379", "/run/etcd.sock", "a:2379,b:2379"];
/// HPACK's start of an authority that is added to the table, and its reference to the newest entry.
const NEW_AUTHORITY: &[u8] = b"\x41";
const NEWEST: u8 = 0x80 + 62;

fn plain(text: &str) -> Vec<u8> {
    [&[u8::try_from(text.len()).expect("a short text")], text.as_bytes()].concat()
}

/// Returns the HPACK string in Huffman's code, which h2's client writes at the end of its first HEADERS frame.
async fn huffman(text: &str) -> Vec<u8> {
    let (near, mut far) = duplex(1 << 16);
    let (mut calls, connection) = h2::client::handshake(near).await.expect("a handshake");
    tokio::spawn(connection);
    let request = Request::get("http://0/").header("accept", text).body(()).expect("a request");
    let _call = calls.send_request(request, true).expect("a new stream");
    let mut start = [0; PREFACE.len() + 9];
    far.read_exact(&mut start).await.expect("the preface and a frame header");
    let mut block = vec![0; usize::from(u16::from_be_bytes([start[PREFACE.len() + 1], start[PREFACE.len() + 2]]))];
    far.read_exact(&mut block).await.expect("a header block");
    block.strip_prefix(b"\x82\x86\x41\x81\x07\x84\x53").expect("the other fields").to_vec()
}

fn put(stream: u32, fields: &[u8]) -> Vec<u8> {
    let block = [fields, &headers(PUT)].concat();
    [frame(HEADERS, END_HEADERS, stream, &block), frame(DATA, END_STREAM, stream, &message())].concat()
}

fn message() -> Vec<u8> {
    framed(&put_request("a", "b"))
}

/// Returns the first data of a response, or `None` if the replica resets the call.
async fn response(frames: &mut Frames, stream: u32) -> Option<Vec<u8>> {
    loop {
        let (head, payload) = frames.next().await.expect("the connection is open");
        if head[5..] == stream.to_be_bytes() && [DATA, RESET].contains(&head[3]) {
            return (head[3] == DATA).then_some(payload);
        }
    }
}

#[tokio::test]
async fn irregular_authority_is_served_in_every_encoding() {
    let service = start(1).await;
    let mut frames = Frames::open(&service.replicas[0].client_address(), 1 << 20).await;
    let printable: String = ('!'..='~').filter(|character| *character != '\\').chain(" x".chars()).collect();
    let mut values = vec![huffman(&printable).await, huffman(&IRREGULAR[0].repeat(20)).await];
    for text in IRREGULAR {
        values.extend([plain(text), huffman(text).await]);
    }
    let literal_name = [&[0][..], &huffman(":authority").await].concat();
    let mut streams = (1..).step_by(2);
    for value in &values {
        let literals = [NEW_AUTHORITY, b"\x01", b"\x11", &literal_name].map(|name| [name, value].concat());
        for (fields, stream) in literals.into_iter().chain([vec![NEWEST]]).zip(&mut streams) {
            frames.send(&put(stream, &fields)).await;
            assert!(response(&mut frames, stream).await.is_some(), "{}", fields.escape_ascii());
        }
    }
    // The flags add two bytes of padding and a priority.
    let stream = streams.next().expect("a number");
    let payload = [b"\x02\0\0\0\0\x0f", NEW_AUTHORITY, &values[0], &headers(PUT), b"\0\0"].concat();
    let call = [frame(HEADERS, END_HEADERS | 0x28, stream, &payload), frame(DATA, END_STREAM, stream, &message())];
    for byte in call.concat() {
        frames.send(&[byte]).await;
    }
    assert!(response(&mut frames, stream).await.is_some());
    assert_eq!(get(&service.replicas[0], "a").await.expect("the key").version, 5 * values.len() as i64 + 1);
}

#[tokio::test]
async fn replaced_authority_takes_as_much_of_the_table_as_the_client_expects() {
    let service = start(1).await;
    let mut frames = Frames::open(&service.replicas[0].client_address(), 1 << 20).await;
    // The table is resized to hold exactly two entries, each of which costs its name, its value and 32 bytes.
    let size = u8::try_from(2 * (":authority".len() + IRREGULAR[1].len() + 32) - 31).expect("a small size");
    let authority = [NEW_AUTHORITY, &huffman(IRREGULAR[1]).await].concat();
    let calls = [[&[0x3f, size], &authority[..]].concat(), authority, vec![NEWEST + 1]];
    for (fields, stream) in calls.iter().zip([1, 3, 5]) {
        frames.send(&put(stream, fields)).await;
        assert!(response(&mut frames, stream).await.is_some());
    }
}

#[tokio::test]
async fn irregular_authority_does_not_admit_a_web_page() {
    let service = start(1).await;
    let mut frames = Frames::open(&service.replicas[0].client_address(), 1 << 20).await;
    let cases = [
        ("127.0.0.1:2379", "http://127.0.0.1:2379", "revision"),
        ("http://127.0.0.1:2379", "http://127.0.0.1:2379", "web pages cannot"),
        ("127.0.0.1:2379/", "http://127.0.0.1:2379", "web pages cannot"),
        ("a/b", "http://---", "web pages cannot"),
    ];
    for ((authority, origin, expected), stream) in cases.into_iter().zip((1..).step_by(2)) {
        let path = [&b"\x83\x86\x04"[..], &plain("/v3/kv/put")].concat();
        let block = [&path, NEW_AUTHORITY, &huffman(authority).await, b"\0", &plain("origin"), &plain(origin)].concat();
        frames.send(&frame(HEADERS, END_HEADERS, stream, &block)).await;
        frames.send(&frame(DATA, END_STREAM, stream, br#"{"key": "YQ=="}"#)).await;
        let body = String::from_utf8(response(&mut frames, stream).await.expect("a response")).expect("text");
        assert!(body.contains(expected), "{authority}: {body}");
    }
}

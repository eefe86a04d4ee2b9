//! A destination on loopback that records its requests.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use crate::support::until;

#[derive(Clone, Debug)]
pub struct Request {
    pub path: String,
    /// The request line and the headers.
    pub head: Vec<String>,
    pub body: String,
    /// The number of requests with this idempotency key so far, including this one.
    pub attempt: usize,
}

impl Request {
    fn read(stream: &TcpStream) -> Option<Self> {
        let mut reader = BufReader::new(stream);
        let head: Vec<String> = (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
        let path = head.first()?.split(' ').nth(1)?.to_owned();
        let mut request = Request { path, head, body: String::new(), attempt: 1 };
        reader.take(request.header("content-length").parse().ok()?).read_to_string(&mut request.body).ok()?;
        Some(request)
    }

    /// Returns all values of a header, separated by commas.
    pub fn header(&self, name: &str) -> String {
        let values = self.head.iter().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        values.collect::<Vec<_>>().join(",")
    }
}

/// Returns a response. Each of `headers` is a line.
pub fn response(status: u16, headers: &[&str], body: &str) -> String {
    let headers: String = headers.iter().flat_map(|line| [line, "\r\n"]).collect();
    format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {}\r\n{headers}\r\n{body}", body.len())
}

/// In place of a response, this closes the connection.
pub const HANG_UP: &str = "HTTP/1.1";

pub struct Mock {
    pub url: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Mock {
    /// Starts a server. After an empty response, it stays silent until the client hangs up.
    pub fn new(respond: impl Fn(&Request) -> String + Clone + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = Mock { url: format!("http://{}", listener.local_addr().unwrap()), requests: Arc::default() };
        let (requests, attempts) = (mock.requests.clone(), Arc::new(Mutex::new(HashMap::new())));
        let serve = move |mut stream: TcpStream| {
            let Some(mut request) = Request::read(&stream) else { return };
            let key = request.header("idempotency-key");
            request.attempt = *attempts.lock().unwrap().entry(key).and_modify(|count| *count += 1).or_insert(1);
            requests.lock().unwrap().push(request.clone());
            // The worker hangs up on a response that is too large or too late.
            let response = respond(&request);
            if stream.write_all(response.as_bytes()).is_ok()
                && (response.is_empty() || stream.shutdown(Shutdown::Write).is_ok())
            {
                let _ = stream.read_to_end(&mut Vec::new());
            }
        };
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let serve = serve.clone();
                thread::spawn(move || serve(stream));
            }
        });
        mock
    }

    /// Starts a server that answers each request with its body.
    pub fn echo() -> Self {
        Mock::new(|request| response(200, &[], &request.body))
    }

    /// Waits for at least `count` requests, and returns all.
    pub fn requests(&self, count: usize) -> Vec<Request> {
        until("the mock has its requests", || {
            Some(self.requests.lock().unwrap().clone()).filter(|it| it.len() >= count)
        })
    }

    pub fn bodies(&self) -> Vec<String> {
        self.requests(0).into_iter().map(|request| request.body).collect()
    }
}

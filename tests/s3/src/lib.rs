//! An S3 server on loopback for the tests of backups.
//!
//! It is `s3s-fs` with authentication and one bucket. It returns listings in small pages, and it can fail requests.
//! `tests/s3/seaweedfs` provides a second server, for the long suite.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::SimpleAuth;
use s3s::dto::ListObjectsV2Input;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpError, HttpResponse, S3Request, S3Result, s3_error};
use tempfile::TempDir;
use tokio::sync::{RwLock, oneshot};

/// The name of the bucket.
pub const BUCKET: &str = "backups";
/// The most keys in one page of a listing.
pub const PAGE_KEYS: i32 = 3;

const ACCESS_KEY: &str = "test-access-key";
const SECRET_KEY: &str = "test-secret-key";

/// A running server, which stops when it is dropped.
pub struct Server {
    address: SocketAddr,
    root: TempDir,
    state: Arc<State>,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

struct State {
    service: S3Service,
    requests: AtomicU64,
    /// The number of puts that succeed before all further ones fail.
    puts_left: AtomicU64,
    is_expired: AtomicBool,
    /// A listing of `s3s-fs` fails if a file disappears meanwhile, so deletes run alone.
    turn: RwLock<()>,
}

impl Server {
    /// Starts a server with an empty bucket.
    ///
    /// # Panics
    /// If there is no temporary directory or no free port.
    pub fn start() -> Self {
        let root = TempDir::new().expect("a temporary directory");
        std::fs::create_dir(root.path().join(BUCKET)).expect("the directory is writable");
        let mut builder = S3ServiceBuilder::new(s3s_fs::FileSystem::new(root.path()).expect("the directory exists"));
        builder.set_auth(SimpleAuth::from_single(ACCESS_KEY, SECRET_KEY));
        builder.set_access(SmallPages);
        let (service, puts_left) = (builder.build(), u64::MAX.into());
        let state =
            Arc::new(State { service, requests: 0.into(), puts_left, is_expired: false.into(), turn: RwLock::new(()) });
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("the listener is bound");
        let ((stop, stopped), shared) = (oneshot::channel(), Arc::clone(&state));
        let thread = thread::spawn(move || serve(listener, &shared, stopped));
        Server { address, root, state, running: Some((stop, thread)) }
    }

    /// Returns the environment variables with which a client reaches this server, and no other.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL", format!("http://{}", self.address)),
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY.to_owned()),
            ("AWS_SESSION_TOKEN", String::new()),
            ("NO_PROXY", "127.0.0.1".to_owned()),
        ]
    }

    /// Returns the directory in which each object of the bucket is a file.
    pub fn bucket(&self) -> PathBuf {
        self.root.path().join(BUCKET)
    }

    /// Returns the number of requests so far.
    pub fn requests(&self) -> u64 {
        self.state.requests.load(Ordering::Relaxed)
    }

    /// Answers all further requests as Amazon S3 does once a session token has expired.
    pub fn expire_token(&self) {
        self.state.is_expired.store(true, Ordering::Relaxed);
    }

    /// Lets `count` more puts succeed, and answers the later ones with a server error. `u64::MAX` ends the failure.
    pub fn fail_puts_after(&self, count: u64) {
        self.state.puts_left.store(count, Ordering::Relaxed);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

fn serve(listener: TcpListener, state: &Arc<State>, stopped: oneshot::Receiver<()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let state = Arc::clone(state);
    runtime.spawn(async move {
        listener.set_nonblocking(true).expect("a socket");
        let listener = tokio::net::TcpListener::from_std(listener).expect("a socket");
        while let Ok((socket, _)) = listener.accept().await {
            let _ = socket.set_nodelay(true);
            let state = Arc::clone(&state);
            let service = service_fn(move |request| respond(Arc::clone(&state), request));
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
        }
    });
    let _ = runtime.block_on(stopped);
}

async fn respond(state: Arc<State>, request: Request<Incoming>) -> Result<HttpResponse, HttpError> {
    state.requests.fetch_add(1, Ordering::Relaxed);
    if state.is_expired.load(Ordering::Relaxed) {
        let mut response = HttpResponse::new(Body::from("<Error><Code>ExpiredToken</Code></Error>".to_owned()));
        *response.status_mut() = StatusCode::BAD_REQUEST;
        return Ok(response);
    }
    let take_put = || state.puts_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
    if request.method() == Method::PUT && take_put().is_err() {
        let mut response = HttpResponse::new(Body::empty());
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        return Ok(response);
    }
    let _turn = match *request.method() {
        Method::DELETE => (Some(state.turn.write().await), None),
        _ => (None, Some(state.turn.read().await)),
    };
    state.service.call(request.map(Body::from)).await
}

/// Requires a signature, and limits the pages of listings.
struct SmallPages;

#[async_trait::async_trait]
impl S3Access for SmallPages {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        context.credentials().map(drop).ok_or_else(|| s3_error!(AccessDenied))
    }

    async fn list_objects_v2(&self, request: &mut S3Request<ListObjectsV2Input>) -> S3Result<()> {
        request.input.max_keys = Some(PAGE_KEYS);
        Ok(())
    }
}

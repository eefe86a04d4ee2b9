//! A client that calls any of etcd's methods with a token.

use bytes::Bytes;
use http_body_util::BodyExt;
use lockstep_etcd::pb;
use lockstep_etcd::pb::authpb::{Permission, permission};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::{bytes, put_request};
use crate::http2::framed;

#[derive(Clone)]
pub struct Caller {
    pub channel: Channel,
    pub token: Option<String>,
}

impl Caller {
    pub fn anonymous(channel: Channel) -> Self {
        Caller { channel, token: None }
    }

    /// Returns the same user at another replica.
    pub fn at(&self, channel: Channel) -> Self {
        Caller { channel, token: self.token.clone() }
    }

    /// Calls a method such as `KV/Put`, and returns its first response.
    pub async fn call(&self, method: &str, request: &impl Message) -> Result<Bytes, Status> {
        self.call_framed(method, framed(request)).await
    }

    pub async fn call_framed(&self, method: &str, request: Vec<u8>) -> Result<Bytes, Status> {
        let mut head =
            http::Request::post(format!("/etcdserverpb.{method}")).header("content-type", "application/grpc");
        if let Some(token) = &self.token {
            head = head.header("token", token);
        }
        let request = head.header("te", "trailers").body(Body::new(http_body_util::Full::from(request)));
        let response = self.channel.clone().oneshot(request.expect("a request")).await;
        let (head, mut body) = response.map_err(|error| Status::from_error(error.into()))?.into_parts();
        let (mut status, mut data) = (Status::from_header_map(&head.headers), Vec::new());
        while status.is_none() {
            match body.frame().await.expect("a response or a status")?.into_data() {
                Ok(part) => data.extend(part),
                Err(trailers) => status = trailers.trailers_ref().and_then(Status::from_header_map),
            }
            if let Some(([_, length @ ..], rest)) = data.split_first_chunk::<5>()
                && let Some(message) = rest.get(..u32::from_be_bytes(*length) as usize)
            {
                return Ok(Bytes::copy_from_slice(message));
            }
        }
        Err(status.expect("the loop has ended"))
    }

    pub async fn log_in(&self, name: &str, password: &str) -> Result<Caller, Status> {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let response = pb::AuthenticateResponse::decode(self.call("Auth/Authenticate", &request).await?);
        Ok(Caller { channel: self.channel.clone(), token: Some(response.expect("a response").token) })
    }

    /// Returns the error of a put, if it fails.
    pub async fn put(&self, key: &str) -> Option<String> {
        error_of(self.call("KV/Put", &put_request(key, "")).await)
    }

    /// Returns the error of a read, if it fails.
    pub async fn get(&self, key: &str, serializable: bool) -> Option<String> {
        error_of(self.call("KV/Range", &pb::RangeRequest { key: bytes(key), serializable, ..Default::default() }).await)
    }

    /// Enables authentication with the users root and app, whose names are their passwords. app may use `a/`.
    pub async fn protect(&self) {
        let done = |result: Result<Bytes, Status>| drop(result.expect("the change succeeds"));
        for name in ["root", "app"] {
            let user = pb::AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
            done(self.call("Auth/UserAdd", &user).await);
            done(self.call("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.into() }).await);
            let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
            done(self.call("Auth/UserGrantRole", &grant).await);
        }
        done(self.call("Auth/RoleGrantPermission", &permission("app", "a/", "a0")).await);
        done(self.call("Auth/AuthEnable", &()).await);
    }
}

pub fn permission(role: &str, key: &str, end: &str) -> pb::AuthRoleGrantPermissionRequest {
    let perm = Permission { perm_type: permission::Type::Readwrite.into(), key: bytes(key), range_end: bytes(end) };
    pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) }
}

pub fn error_of<T>(result: Result<T, Status>) -> Option<String> {
    let status = result.err()?;
    assert_ne!(status.code(), Code::Internal, "{status}");
    Some(status.message().to_owned())
}

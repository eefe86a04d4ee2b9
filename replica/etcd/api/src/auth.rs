//! The Auth service: logins, and the management of users and roles (`docs/reference/etcd-auth.md`).

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use lockstep_etcd::auth::{Change, ROOT};
use lockstep_etcd::limits::NAME_BYTES_MAX;
use lockstep_etcd::pb::authpb::{Permission, User, permission};
use lockstep_etcd::{Budget, Error, Request, View, pb};
use lockstep_replica_ingress::access::Rights;
use tonic::Status;

use super::Call;
use super::methods::{decode, encode};
use super::passwords::PASSWORD_BYTES_MAX;
use super::refusals::refusal;

/// etcd's error for a user that has no password, and for a hash that is not in base64.
const NO_PASSWORD: &str = "auth: authentication failed, password was given for no password user";

impl Call {
    /// Serves a method of the Auth service.
    pub(super) async fn auth(&self, path: &str, request: Bytes) -> Result<Bytes, Status> {
        let change = match path.rsplit('/').next().unwrap_or_default() {
            "Authenticate" => return Ok(encode(&self.authenticate(decode(request)?).await?)),
            "AuthStatus" => return Ok(encode(&self.auth_status().await?)),
            "UserGet" => return Ok(encode(&self.user(decode(request)?).await?)),
            "RoleGet" => return Ok(encode(&self.role(decode(request)?).await?)),
            "UserList" => {
                let (header, users) = self.names(|view| Box::new(view.users().map(|stored| stored.user.name))).await?;
                return Ok(encode(&pb::AuthUserListResponse { header, users }));
            }
            "RoleList" => {
                let (header, roles) = self.names(|view| Box::new(view.roles().map(|role| role.name))).await?;
                return Ok(encode(&pb::AuthRoleListResponse { header, roles }));
            }
            "AuthEnable" => Change::Enable(true),
            "AuthDisable" => Change::Enable(false),
            "UserAdd" => Change::AddUser(self.new_user(decode(request)?).await?),
            "UserChangePassword" => Change::SetPassword(self.new_password(decode(request)?).await?),
            "UserDelete" => Change::DeleteUser(decode::<pb::AuthUserDeleteRequest>(request)?.name),
            "UserGrantRole" => Change::GrantRole(decode(request)?),
            "UserRevokeRole" => Change::RevokeRole(decode(request)?),
            "RoleAdd" => Change::AddRole(decode::<pb::AuthRoleAddRequest>(request)?.name),
            "RoleDelete" => Change::DeleteRole(decode::<pb::AuthRoleDeleteRequest>(request)?.role),
            "RoleGrantPermission" => Change::GrantPermission(decode(request)?),
            "RoleRevokePermission" => Change::RevokePermission(decode(request)?),
            _ => return Err(refusal(path)),
        };
        let body = self.authorize(&Request::Auth(Box::new(change))).await?;
        let receipt = self.write(body).await?;
        // The responses to all changes consist of a header.
        Ok(encode(&pb::AuthEnableResponse { header: self.api.header(receipt.revision) }))
    }

    async fn authenticate(&self, request: pb::AuthenticateRequest) -> Result<pb::AuthenticateResponse, Status> {
        // Anybody can make this call wait, so it keeps only what counts. No user has the empty name.
        let name = if request.name.len() <= NAME_BYTES_MAX { request.name.clone() } else { String::new() };
        let key = Bytes::from(name.clone());
        let password = request.password.bytes().take(PASSWORD_BYTES_MAX).collect();
        drop(request);

        let (_, (enabled, stored)) = self.look_up(move |view| (view.auth().enabled, view.user(&key))).await?;
        if !enabled {
            // etcd's clients recognize this error, and then go on without a token.
            return Err(Error::AuthNotEnabled.into());
        }
        if stored.as_ref().is_some_and(|stored| !stored.has_password()) {
            return Err(Status::unknown(NO_PASSWORD));
        }

        let hash = stored.as_ref().map(|stored| &*stored.user.password).unwrap_or_default();
        let is_correct = self.check_password(&name, password, hash).await?;
        let (true, Some(stored)) = (is_correct, stored) else {
            self.api.ingress.count_denial();
            // The log omits the name, which may be a password in the wrong field.
            tracing::debug!(address = ?self.account.address(), "a login failed");
            return Err(Error::AuthFailed.into());
        };

        let (token, receipt) = self.issue_token(stored).await?;
        Ok(pb::AuthenticateResponse { header: self.api.header(receipt.revision), token })
    }

    async fn auth_status(&self) -> Result<pb::AuthStatusResponse, Status> {
        let (header, settings) = self.look_up(|view| view.auth()).await?;
        Ok(pb::AuthStatusResponse { header, enabled: settings.enabled, auth_revision: settings.revision })
    }

    async fn user(&self, request: pb::AuthUserGetRequest) -> Result<pb::AuthUserGetResponse, Status> {
        let name = request.name.clone();
        let (header, stored) = self.look_up(move |view| view.user(name.as_bytes())).await?;
        self.permit(|rights| rights.require_root_or(|caller| caller.name == request.name)).await?;
        let stored = stored.ok_or(Error::UserNotFound)?;
        Ok(pb::AuthUserGetResponse { header, roles: stored.user.roles })
    }

    async fn role(&self, request: pb::AuthRoleGetRequest) -> Result<pb::AuthRoleGetResponse, Status> {
        let name = request.role.clone();
        let (header, role) = self.look_up(move |view| view.role(name.as_bytes())).await?;
        self.permit(|rights| rights.require_root_or(|caller| caller.roles.contains(&request.role))).await?;
        let mut perm = role.ok_or(Error::RoleNotFound)?.key_permission;
        // The role root may do everything, whatever permissions are stored for it.
        if request.role == ROOT {
            let perm_type = permission::Type::Readwrite.into();
            perm = vec![Permission { perm_type, key: Bytes::new(), range_end: Bytes::from_static(&[0]) }];
        }
        Ok(pb::AuthRoleGetResponse { header, perm })
    }

    /// Lists the names of the users or of the roles.
    async fn names(
        &self,
        list: fn(View<'_>) -> Box<dyn Iterator<Item = Bytes> + '_>,
    ) -> Result<(Option<pb::ResponseHeader>, Vec<String>), Status> {
        self.barrier().await?;
        let read = move |view: View<'_>, budget: &mut Budget| {
            let revision = view.head().revision;
            let mut names = Vec::new();
            for name in list(view) {
                budget.charge_bytes(size_of::<String>() + name.len())?;
                names.push(String::from_utf8_lossy(&name).into_owned());
            }
            Ok((revision, names))
        };
        // The entries can be much larger than their names, so the core thread does not decode them.
        let (revision, names) = self.read_large(Default::default(), read).await??;
        self.permit(|rights: &Rights<'_>| rights.require_root()).await?;
        Ok((self.api.header(revision), names))
    }

    /// Reads one user or role, or the settings, after everything that has been committed.
    async fn look_up<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<(Option<pb::ResponseHeader>, T), Status> {
        self.barrier().await?;
        let read = move |view: View<'_>| (view.head().revision, read(view));
        let (revision, found) = self.api.inspect(move |state| read(View::Live(state.store()))).await?;
        Ok((self.api.header(revision), found))
    }

    async fn new_user(&self, request: pb::AuthUserAddRequest) -> Result<User, Status> {
        let options = request.options.unwrap_or_default();
        let has_only_hash = request.password.is_empty() && !request.hashed_password.is_empty();
        let password = if options.no_password {
            Bytes::new()
        } else if has_only_hash {
            // etcd ignores the hash, and gives such a user the empty password.
            decode_hash(&request.hashed_password)?
        } else {
            self.hash_password(&request.name, request.password.clone()).await?
        };
        Ok(User { name: request.name.into(), password, roles: Vec::new(), options: Some(options) })
    }

    async fn new_password(&self, request: pb::AuthUserChangePasswordRequest) -> Result<User, Status> {
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request;
        let password = if password.is_empty() {
            decode_hash(&hashed_password)?
        } else {
            self.hash_password(&name, password).await?
        };
        Ok(User { name: name.into(), password, ..User::default() })
    }
}

fn decode_hash(hash: &str) -> Result<Bytes, Status> {
    BASE64_STANDARD.decode(hash).map(Bytes::from).map_err(|_| Status::unknown(NO_PASSWORD))
}

//! etcd's Auth service. Changes go through the Raft log. Reads are served after a read barrier, which waits
//! until this member has applied everything that is committed.
//!
//! The *auth revision* counts the changes to users, roles and permissions.
//!
//! Administration is checked twice. The caller's *access class* follows from its credential alone and says
//! whether it may ever administer the cluster. Its roles are checked afterwards.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use chainfire_client::wire::etcdserverpb::{self as pb, auth_server::Auth as AuthRpc};
use chainfire_core::{
    OpError,
    auth::{Permission, ROOT},
};
use chainfire_member::{
    auth::{
        Caller, Credential, Hasher,
        record::{AuthBody, AuthRecord, AuthenticateRecord, PasswordRecord, permission, permission_message},
        tokens::{TokenProvider, random_token},
    },
    node::Node,
    state::record::{LogBody, ReplyBody},
    status::status,
};
use tonic::{Request, Response, Status};

/// Maximum number of password checks in one sign-in. The check is repeated if the auth state changed before
/// the token was issued.
const MAX_PASSWORD_CHECKS: usize = 8;

/// The Auth service of a member.
pub(crate) struct AuthService {
    node: Node,
    hasher: Hasher,
}

enum TokenOutcome {
    Issued {
        store_revision: i64,
        token: String,
    },
    /// The auth state has changed since the password was checked, so the check must be repeated.
    AuthChanged,
}

fn unexpected_reply() -> Status {
    Status::internal("the state machine returned an unexpected response")
}

impl AuthService {
    pub(crate) fn new(node: Node, hasher: Hasher) -> AuthService {
        AuthService { node, hasher }
    }

    /// Identifies the caller of an auth change and checks its access class. The state machine checks the
    /// caller's roles when it applies the change.
    async fn admin_caller(&self, credential: &Credential) -> Result<Caller, Status> {
        let caller = self.node.caller(credential).await.map_err(status)?;
        caller.check_propose_admin().map_err(status)?;
        Ok(caller)
    }

    /// Proposes an auth change to Raft, and returns the header for the response.
    async fn propose(&self, caller: &Caller, body: AuthBody) -> Result<Option<pb::ResponseHeader>, Status> {
        let body = LogBody::Auth(AuthRecord { body: Some(body) });
        match self.node.propose_for(caller, body).await.map_err(status)? {
            ReplyBody::Done(revision) => Ok(self.node.header_at(revision)),
            _ => Err(unexpected_reply()),
        }
    }

    /// Checks that the caller may propose an auth change, and proposes it to Raft.
    async fn propose_change<T>(
        &self,
        request: Request<T>,
        body: impl FnOnce(T) -> AuthBody,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        self.node.require_leader(request.metadata())?;
        let caller = self.admin_caller(&Credential::from_request(&request)).await?;
        self.propose(&caller, body(request.into_inner())).await
    }

    /// Checks the access class, then identifies the caller after a read barrier. The role check that follows
    /// and the response thus both reflect current state.
    async fn caller_after_barrier(&self, credential: &Credential) -> Result<Caller, Status> {
        credential.access().check_admin().map_err(status)?;
        self.node.read_barrier().await.map_err(status)?;
        self.node.caller(credential).await.map_err(status)
    }

    /// Hashes a password after checking that the caller is an administrator. Hashing is expensive, so other
    /// callers must not be able to trigger it.
    async fn hash_password(&self, caller: &Caller, password: String) -> Result<String, Status> {
        let caller = self.caller_after_barrier(caller.credential()).await?;
        caller.check_admin().map_err(status)?;
        self.hasher.hash(password).await
    }

    /// Verifies a password and returns the auth revision that it was checked against.
    async fn check_password(&self, name: &str, password: &str) -> Result<u64, Status> {
        let auth = self.node.shared.auth.current();
        if !auth.enabled() {
            return Err(status(OpError::AuthNotEnabled));
        }
        // An unknown user or one without a password gets the same error, after the same delay, as a wrong
        // password. This prevents user enumeration.
        let user = auth.user(name).filter(|user| !user.no_password);
        let hash = user.map(|user| String::from_utf8_lossy(&user.password).into_owned());
        if self.hasher.verify(password.to_owned(), hash).await? {
            Ok(auth.revision())
        } else {
            tracing::info!(user = name, "authentication failed: wrong user name or password");
            Err(status(OpError::AuthFailed))
        }
    }

    /// Issues a token for a user whose password was checked at auth revision `revision`.
    ///
    /// A JWT is signed locally. A random token must be replicated, so that every member accepts it.
    async fn issue_token(&self, name: &str, revision: u64) -> Result<TokenOutcome, Status> {
        if let TokenProvider::Jwt(jwt) = &self.node.tokens {
            let token = jwt
                .sign(name, revision)
                .ok_or_else(|| Status::unknown("auth: token signing attempted with verify-only key"))?;
            return Ok(TokenOutcome::Issued {
                store_revision: self.node.shared.store().revision(),
                token,
            });
        }
        let body = AuthBody::Authenticate(AuthenticateRecord {
            name: name.to_owned(),
            token: random_token(),
            revision,
        });
        let body = LogBody::Auth(AuthRecord { body: Some(body) });
        match self.node.propose(body).await {
            Ok(ReplyBody::Token(issued)) => Ok(TokenOutcome::Issued {
                store_revision: issued.revision,
                token: issued.token,
            }),
            Ok(_) => Err(unexpected_reply()),
            Err(OpError::AuthOldRevision) => Ok(TokenOutcome::AuthChanged),
            Err(error) => Err(status(error)),
        }
    }
}

#[tonic::async_trait]
impl AuthRpc for AuthService {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> Result<Response<pb::AuthEnableResponse>, Status> {
        let header = self.propose_change(request, AuthBody::Enable).await?;
        tracing::info!("authentication enabled");
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Result<Response<pb::AuthDisableResponse>, Status> {
        let header = self.propose_change(request, AuthBody::Disable).await?;
        tracing::warn!("authentication disabled");
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        // No authentication is required: clients make this call to find out whether they need to
        // authenticate.
        self.node.require_leader(request.metadata())?;
        self.node.read_barrier().await.map_err(status)?;
        let auth = self.node.shared.auth.current();
        Ok(Response::new(pb::AuthStatusResponse {
            header: self.node.header(),
            enabled: auth.enabled(),
            auth_revision: auth.revision(),
        }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let message = request.into_inner();
        self.node.read_barrier().await.map_err(status)?;
        for _ in 0..MAX_PASSWORD_CHECKS {
            let auth_revision = self.check_password(&message.name, &message.password).await?;
            let outcome = self.issue_token(&message.name, auth_revision).await?;
            if let TokenOutcome::Issued {
                store_revision,
                token,
            } = outcome
            {
                return Ok(Response::new(pb::AuthenticateResponse {
                    header: self.node.header_at(store_revision),
                    token,
                }));
            }
        }
        Err(status(OpError::AuthOldRevision))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let caller = self.admin_caller(&Credential::from_request(&request)).await?;
        let message = request.into_inner();
        let no_password = message.options.is_some_and(|options| options.no_password);
        let hash = if no_password {
            String::new()
        } else {
            self.hash_password(&caller, message.password).await?
        };
        let body = AuthBody::UserAdd(PasswordRecord {
            name: message.name,
            hash: hash.into(),
            no_password,
        });
        let header = self.propose(&caller, body).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let caller = self
            .caller_after_barrier(&Credential::from_request(&request))
            .await?;
        let name = request.into_inner().name;
        caller.check_view_user(&name).map_err(status)?;
        let auth = self.node.shared.auth.current();
        let user = auth.user(&name).ok_or_else(|| status(OpError::UserNotFound))?;
        Ok(Response::new(pb::AuthUserGetResponse {
            header: self.node.header(),
            roles: user.roles.clone(),
        }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let caller = self
            .caller_after_barrier(&Credential::from_request(&request))
            .await?;
        caller.check_admin().map_err(status)?;
        let auth = self.node.shared.auth.current();
        Ok(Response::new(pb::AuthUserListResponse {
            header: self.node.header(),
            users: auth.users().map(|user| user.name.clone()).collect(),
        }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
        let header = self.propose_change(request, AuthBody::UserDelete).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let caller = self.admin_caller(&Credential::from_request(&request)).await?;
        let message = request.into_inner();
        // Without a password, the request carries a ready-made hash. An empty hash matches no password.
        let is_already_hashed = message.password.is_empty();
        let hash = if is_already_hashed {
            // etcd has no specific error for a malformed hash, and returns this message.
            STANDARD.decode(&message.hashed_password).map_err(|_| {
                Status::unknown("auth: authentication failed, password was given for no password user")
            })?
        } else {
            self.hash_password(&caller, message.password).await?.into_bytes()
        };
        let body = AuthBody::UserChangePassword(PasswordRecord {
            name: message.name,
            hash: hash.into(),
            // Only `UserAdd` uses this field.
            no_password: false,
        });
        let header = self.propose(&caller, body).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        let header = self.propose_change(request, AuthBody::UserGrantRole).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
        let header = self.propose_change(request, AuthBody::UserRevokeRole).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        let header = self.propose_change(request, AuthBody::RoleAdd).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let caller = self
            .caller_after_barrier(&Credential::from_request(&request))
            .await?;
        let name = request.into_inner().role;
        caller.check_view_role(&name).map_err(status)?;
        let auth = self.node.shared.auth.current();
        let role = auth.role(&name).ok_or_else(|| status(OpError::RoleNotFound))?;
        // The root role has full access, whatever permissions are stored for it.
        let perm = if name == ROOT {
            vec![permission_message(&Permission::everything())]
        } else {
            role.permissions.iter().map(permission_message).collect()
        };
        Ok(Response::new(pb::AuthRoleGetResponse {
            header: self.node.header(),
            perm,
        }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let caller = self
            .caller_after_barrier(&Credential::from_request(&request))
            .await?;
        caller.check_admin().map_err(status)?;
        let auth = self.node.shared.auth.current();
        Ok(Response::new(pb::AuthRoleListResponse {
            header: self.node.header(),
            roles: auth.roles().map(|role| role.name.clone()).collect(),
        }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
        let header = self.propose_change(request, AuthBody::RoleDelete).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
        // Reject permission types that this release does not know before they reach the Raft log.
        if let Some(requested) = request.get_ref().perm.clone() {
            permission(requested).map_err(status)?;
        }
        let header = self
            .propose_change(request, AuthBody::RoleGrantPermission)
            .await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
        let header = self
            .propose_change(request, AuthBody::RoleRevokePermission)
            .await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}

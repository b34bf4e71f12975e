//! Who a client is and what he may ask for. Every service asks here before it does anything, with what the client showed
//! ([`Credentials`]); the state asks again when a command is applied.
//!
//! As long as nobody has enabled authentication all of this is one look at a flag. Afterwards it is a look at tokens in
//! memory and at the users and roles of the moment, without asking anybody. What would be refused is looked at once more after a
//! read barrier: this member may be the last to hear that a role was given, or somebody let in.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;

use super::Error;
use crate::config::Config;
use crate::raft::Node;
use crate::state::auth::{self, Auth, Caller, Login};
use crate::state::{self, ApplyResult, Authorizer, Command, Store};
use crate::tls::ClientIdentity;
use crate::watch;

mod claims;
#[cfg_attr(not(feature = "full"), path = "jwt/absent.rs")]
pub mod jwt;
pub mod password;
pub mod token;
mod verified;

use claims::UserClaims;
use token::{SimpleTokens, Tokens};
pub use verified::ValidUntil;
use verified::VerifiedLogin;

/// Where clients put their token; browsers and scripts use the second.
const TOKEN: HeaderName = HeaderName::from_static("token");
const AUTHORIZATION: HeaderName = http::header::AUTHORIZATION;
/// etcd's gateway names itself so; the certificate it shows is not its client's.
const GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// Headers that say who a client is.
pub const CREDENTIAL_HEADERS: [HeaderName; 3] = [TOKEN, AUTHORIZATION, GATEWAY];

/// How often a command is proposed anew because users or roles changed on its way.
const PROPOSE_ATTEMPTS: usize = 5;

/// What a client shows of who he is. Nothing of it is believed yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Credentials {
    token: Option<HeaderValue>,
    /// The common name in his certificate, which was verified.
    common_name: Option<Arc<str>>,
    /// Set by [`Access::verify_once`].
    verified: Option<Arc<(VerifiedLogin, ValidUntil)>>,
}

impl Credentials {
    /// From the head of a request, by gRPC or by HTTP.
    pub fn from_headers(headers: &HeaderMap, extensions: &Extensions) -> Self {
        let certificate = extensions.get::<ClientIdentity>().filter(|_| !headers.contains_key(GATEWAY));
        Self {
            token: headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION)).cloned(),
            common_name: certificate.map(|identity| identity.common_name.clone()),
            verified: None,
        }
    }

    /// From the request as tonic gives it.
    pub fn from<T>(request: &tonic::Request<T>) -> Self {
        Self::from_headers(request.metadata().as_ref(), request.extensions())
    }

    fn token(&self) -> Option<Result<&str, Error>> {
        let text = self.token.as_ref()?.to_str();
        Some(text.map(|text| text.strip_prefix("Bearer ").unwrap_or(text)).map_err(|_| Error::InvalidToken))
    }
}

/// Decides who is let in, and to what.
pub struct Authenticator {
    node: Arc<Node>,
    tokens: Tokens,
    /// Whether a certificate's common name is a user.
    trusts_certificates: bool,
}

impl Authenticator {
    /// Over the node's users and roles.
    pub fn new(node: Arc<Node>, tokens: Tokens, config: &Config) -> Self {
        Self { node, tokens, trusts_certificates: config.client_tls.client_cert_auth }
    }

    /// Whether anything is refused to anybody.
    pub fn is_enabled(&self) -> bool {
        self.node.store().auth().is_enabled()
    }

    /// The member.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// What a client shows, unless nobody will ask for it: for calls where each header counts.
    pub fn credentials_if_enabled(&self, headers: &HeaderMap, extensions: &Extensions) -> Credentials {
        if self.is_enabled() { Credentials::from_headers(headers, extensions) } else { Credentials::default() }
    }

    /// Gives a token to a user whose password was checked by a revision of users and roles; also the state's revision.
    ///
    /// # Errors
    /// Users and roles have changed since; the proposal's fate.
    pub async fn log_in(&self, user: &str, revision: u64) -> Result<(i64, String), Error> {
        let Tokens::Jwt(jwt) = &self.tokens else {
            let token = SimpleTokens::generate();
            let login = Login { user: user.to_owned(), token: token.clone(), revision };
            let ApplyResult { revision, response } = self.node.propose(Command::Login(login)).await?;
            response?;
            return Ok((revision, format!("{token}.{}", self.node.status().applied_index)));
        };
        let token = jwt.sign(user, revision).ok_or(Error::VerifyOnly)?;
        Ok((self.node.store().revision(), token))
    }

    /// Keeps the tokens up to date, for ever.
    pub async fn run(&self) -> Infallible {
        self.tokens.run(self.node.store()).await
    }

    /// Who a client is, as far as this member knows; `None` when he does not say, or when it does not matter.
    ///
    /// # Errors
    /// [`Error::InvalidToken`].
    pub fn identify(&self, credentials: &Credentials) -> Result<Option<Caller>, Error> {
        let current = self.node.store().auth();
        if !current.is_enabled() {
            return Ok(None);
        }
        Ok(self
            .resolve_claims(credentials, &current.load())?
            .and_then(|UserClaims { user, revision, .. }| Caller::user(user, revision)))
    }

    /// The name by which a client is known, for a log: his user's, or his certificate's where there are no users.
    pub fn display_name(&self, credentials: &Credentials) -> Option<Arc<str>> {
        match self.identify(credentials) {
            Ok(Some(caller)) => Some(caller.name().into()),
            Ok(None) if !self.is_enabled() => credentials.common_name.clone().filter(|name| !name.is_empty()),
            Ok(None) | Err(_) => None,
        }
    }

    /// Returns credentials that outlast their token, for one long-running call. Invalid credentials
    /// are returned unchanged, so the call's first permission check rejects them.
    pub async fn verify_once(&self, credentials: Credentials, until: ValidUntil) -> Credentials {
        // `anybody` waits for a read barrier if this member has not applied the login yet.
        if credentials.token.is_none() || !self.is_enabled() || self.require_user(&credentials).await.is_err() {
            return credentials;
        }
        let auth = self.node.store().auth().load();
        let verified = self
            .resolve_claims(&credentials, &auth)
            .ok()
            .flatten()
            .and_then(|claims| VerifiedLogin::new(&claims, &auth));
        Credentials { verified: verified.map(|verified| Arc::new((verified, until))), ..credentials }
    }

    fn resolve_claims(&self, credentials: &Credentials, auth: &Auth) -> Result<Option<UserClaims>, Error> {
        if let Some(claims) =
            credentials.verified.as_deref().and_then(|(verified, until)| verified.claims(auth, *until))
        {
            return Ok(Some(claims));
        }
        if let Some(token) = credentials.token() {
            return self.tokens.verify(token?, auth, self.node.store()).map(Some).ok_or(Error::InvalidToken);
        }
        let common_name = credentials.common_name.as_ref().filter(|_| self.trusts_certificates);
        Ok(common_name.map(|user| UserClaims { user: user.clone(), revision: auth.revision(), login_revision: None }))
    }

    /// Lets a client in whom `check` admits, by a state that is no older than his request.
    ///
    /// # Errors
    /// [`Error::InvalidToken`]; what `check` says.
    pub async fn authorize(
        &self,
        credentials: &Credentials,
        check: impl Fn(&Store, Option<&Caller>) -> Result<(), state::Error> + Send + Sync,
    ) -> Result<Option<Caller>, Error> {
        let try_check = || {
            let caller = self.identify(credentials)?;
            check(self.node.store(), caller.as_ref())?;
            Ok::<_, Error>(caller)
        };
        if !self.is_enabled() {
            return Ok(None);
        }
        let result = try_check();
        // Boxed, as what is seldom would make every call's future larger.
        if result.is_err() && Box::pin(self.node.read_barrier()).await.is_ok() {
            return try_check();
        }
        result
    }

    /// Lets in whoever says who he is.
    ///
    /// # Errors
    /// [`Error::InvalidToken`], [`auth::Error::UserEmpty`].
    pub async fn require_user(&self, credentials: &Credentials) -> Result<(), Error> {
        let check = |store: &Store, caller: Option<&Caller>| match caller {
            None if store.auth().is_enabled() => Err(auth::Error::UserEmpty.into()),
            _ => Ok(()),
        };
        self.authorize(credentials, check).await.map(|_| ())
    }

    /// Lets in whoever has root's role.
    ///
    /// # Errors
    /// [`Error::InvalidToken`]; that he has not.
    pub async fn require_root(&self, credentials: &Credentials) -> Result<(), Error> {
        let check = |store: &Store, caller: Option<&Caller>| Ok(store.auth().load().check_root(caller)?);
        self.authorize(credentials, check).await.map(|_| ())
    }

    /// Lets in whoever may read what `needs` asks of a [`Guard`].
    ///
    /// # Errors
    /// [`Error::InvalidToken`]; that he may not.
    pub async fn require_read(
        &self,
        credentials: &Credentials,
        permission: impl Fn(Authorizer<'_>) -> Result<(), auth::Error> + Send + Sync,
    ) -> Result<Option<Caller>, Error> {
        let check = |store: &Store, caller: Option<&Caller>| {
            store.authorize_with(caller, &permission).map_err(|error| self.map_denial(credentials, error))
        };
        self.authorize(credentials, check).await
    }

    /// What a client hears who may not touch keys. To etcd a certificate without a name is that of a user whom nobody knows. Here
    /// it is nobody's, for a caller without a name is the cluster.
    pub fn map_denial(&self, credentials: &Credentials, error: state::Error) -> state::Error {
        let is_nameless =
            self.trusts_certificates && credentials.token.is_none() && credentials.common_name.as_deref() == Some("");
        match error {
            state::Error::Auth(auth::Error::UserEmpty) if is_nameless => auth::Error::Denied.into(),
            error => error,
        }
    }

    /// Has a command done for a client, as far as he may.
    ///
    /// # Errors
    /// [`Error::InvalidToken`]; that he may not; the proposal's fate.
    pub async fn propose(&self, credentials: &Credentials, command: Command) -> Result<ApplyResult, Error> {
        if !self.is_enabled() {
            return Ok(self.node.propose(command).await?);
        }
        Box::pin(self.propose_authorized(credentials, command)).await
    }

    /// Has a command done by the cluster itself: undoes what a client was let in to, who may not be let in any more.
    ///
    /// # Errors
    /// The proposal's fate.
    pub async fn propose_for_cluster(&self, command: Command) -> Result<ApplyResult, Error> {
        let command =
            if self.is_enabled() { Command::WithCaller(Box::new((Caller::Cluster, command))) } else { command };
        Ok(self.node.propose(command).await?)
    }

    async fn propose_authorized(&self, credentials: &Credentials, command: Command) -> Result<ApplyResult, Error> {
        let check = |store: &Store, caller: Option<&Caller>| {
            store.authorize(caller, &command).map_err(|error| match &command {
                // For root alone, whatever keys there are.
                Command::Auth(_) => error,
                _ => self.map_denial(credentials, error),
            })
        };
        let mut attempt = 1;
        loop {
            let Some(caller) = self.authorize(credentials, check).await? else {
                return Ok(self.node.propose(command).await?);
            };
            let applied = self.node.propose(Command::WithCaller(Box::new((caller, command.clone())))).await?;
            let is_stale = applied.response == Err(auth::Error::OldRevision.into());
            if !is_stale || attempt == PROPOSE_ATTEMPTS {
                return Ok(applied);
            }
            // Nothing was done: users or roles had changed on the way, and perhaps nothing that concerns this client.
            attempt += 1;
            self.node.read_barrier().await?;
        }
    }

    /// Watches over the watches of one stream.
    pub fn watch_authorizer(self: &Arc<Self>, credentials: Credentials) -> WatchAuthorizer {
        WatchAuthorizer { authn: self.clone(), credentials, login: Mutex::default() }
    }
}

/// What a stream's client may watch, for as long as the stream lasts: his token may end, his permissions must not.
pub struct WatchAuthorizer {
    authn: Arc<Authenticator>,
    credentials: Credentials,
    /// Who he is, by a login that he has shown on this stream. Locked for a moment.
    login: Mutex<Option<VerifiedLogin>>,
}

impl WatchAuthorizer {
    fn check(&self, key: &[u8], range_end: &[u8], until: ValidUntil) -> Result<(), Error> {
        let auth = self.authn.node.store().auth().load();
        if !auth.is_enabled() {
            return Ok(());
        }
        let mut login = self.login.lock();
        let claims = match login.as_ref().and_then(|login| login.claims(&auth, until)) {
            Some(claims) => Some(claims),
            None => self.authn.resolve_claims(&self.credentials, &auth)?,
        };
        if let Some(verified) = claims.as_ref().and_then(|claims| VerifiedLogin::new(claims, &auth)) {
            *login = Some(verified);
        }
        let caller = claims.and_then(|UserClaims { user, revision, .. }| Caller::user(user, revision));
        let checked = auth.check(caller.as_ref(), auth::Access::Read, key, range_end);
        Ok(checked.map_err(|error| self.authn.map_denial(&self.credentials, error.into()))?)
    }
}

impl watch::AccessPolicy for WatchAuthorizer {
    fn change_counter(&self) -> Arc<AtomicU64> {
        self.authn.node.store().auth().change_counter()
    }

    fn denial_reason(&self, key: &[u8], range_end: &[u8]) -> Option<String> {
        self.check(key, range_end, ValidUntil::PasswordChange).err().as_ref().map(cancel_reason)
    }

    fn revocation_reason(&self, key: &[u8], range_end: &[u8]) -> Option<String> {
        self.check(key, range_end, ValidUntil::UserDeletion).err().as_ref().map(cancel_reason)
    }
}

/// Formats an error as Go prints a gRPC status.
fn cancel_reason(error: &Error) -> String {
    format!("rpc error: code = {:?} desc = {}", error.code(), error.message())
}

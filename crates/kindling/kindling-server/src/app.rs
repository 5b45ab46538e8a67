//! Tokens, and machines that show them.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::SystemTime;

use axum::extract::FromRef;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hearth_service::SyncArc;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::pki::requested_key;
use hearth_service::tls::Identity;
use hearth_types::Name;
use iam_client::wire::IssueRequest;
use iam_client::{AegisClient, Authorizer, ClientError, OpContext, ResourceRef};
use kindling_client::Token;
use kindling_client::types::{
    Certificate, JoinAnswer, JoinRequest, Machine, MachineList, MadeToken, Neighbour, NewToken, SealKey,
    SigningRequest, identities,
};
use sha2::{Digest, Sha256};

use crate::config::Kindling;
use crate::metal::Pace;
use crate::record::{MachineRecord, Refusal, Shown, Stage, Step, VERSION, digest};
use crate::store::Store;

/// Attempts at a change that others make at the same time.
pub(crate) const MAX_CONTENTION: usize = 32;
/// Lives of tokens, in seconds.
const TTL_S: std::ops::RangeInclusive<u64> = 60..=7 * 24 * 3600;
const DEFAULT_TTL_S: u64 = 3600;
/// Longest name of a node: a suffix makes the machine's name of it, which is a DNS label too.
const MAX_NODE: usize = 50;
/// Most machines that are named by number.
const MAX_NUMBERED: u32 = 999;
const NEW_TOKEN: &str = "make a new one with `hearth node token create`";

/// What the handlers work with. Clones share it.
#[derive(Clone)]
pub(crate) struct App(SyncArc<Inner>);

pub(crate) struct Inner {
    pub(crate) store: Store,
    pub(crate) authorizer: Authorizer,
    pub(crate) identity: Identity,
    pub(crate) config: Kindling,
    /// The folder of releases.
    pub(crate) releases: PathBuf,
    /// Where other machines reach this server.
    pub(crate) address: SocketAddr,
    /// How fast machines without a system may change their records.
    pub(crate) hellos: Pace,
}

impl std::ops::Deref for App {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl FromRef<App> for Authorizer {
    fn from_ref(app: &App) -> Self {
        app.authorizer.clone()
    }
}

pub(crate) fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

pub(crate) fn contended(machine: impl std::fmt::Display) -> ApiError {
    let message = format!("the machine `{machine}` is being changed by too many at once");
    ApiError::new(ErrorKind::Unavailable, message).hint("try again")
}

fn refused(refusal: Refusal) -> ApiError {
    ApiError::new(ErrorKind::PermissionDenied, refusal.to_string()).hint(NEW_TOKEN)
}

pub(crate) fn now_s() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// Refuses a name that is too long for a machine's name to be made of it.
pub(crate) fn fits(node: &Name) -> Result<(), ApiError> {
    if node.as_str().len() > MAX_NODE {
        return Err(invalid(format!(
            "`{node}` is too long for a node; use at most {MAX_NODE} characters"
        )));
    }
    Ok(())
}

/// Digest of the keys that are asked for, which must be exactly those that the node's processes have.
fn keys(request: &JoinRequest) -> Result<String, ApiError> {
    let mut all = Sha256::new();
    let mut left = request.requests.len();
    for (process, _) in identities(&request.node) {
        let csr = csr_of(process, &request.requests)?;
        let key = requested_key(csr).map_err(|error| {
            invalid(format!(
                "the signing request of `{process}` is none (PKCS#10, PEM)"
            ))
            .source(error)
        })?;
        all.update(Sha256::digest(&key));
        left = left.saturating_sub(1);
    }
    if left > 0 {
        return Err(invalid(
            "there are more signing requests than a machine has processes",
        ));
    }
    Ok(hex::encode(all.finalize()))
}

fn csr_of<'a>(process: &str, requests: &'a [SigningRequest]) -> Result<&'a str, ApiError> {
    let found = requests.iter().find(|request| request.process == process);
    found.map(|request| request.csr.as_str()).ok_or_else(|| {
        invalid(format!("the signing request of `{process}` is missing"))
            .hint("the machine's version may differ from the cluster's")
    })
}

impl App {
    pub(crate) fn new(inner: Inner) -> Self {
        Self(SyncArc::new(inner))
    }

    /// The certificates of the authorities that count now: PEM, and what tokens name the hash of.
    pub(crate) fn authorities(&self) -> Result<(String, Vec<u8>), ApiError> {
        let read = std::fs::read_to_string(&self.identity.files().ca).and_then(|pem| {
            let pinned = kindling_client::pinned(&pem).ok_or(std::io::ErrorKind::InvalidData)?;
            Ok((pem, pinned))
        });
        read.map_err(|error| ApiError::internal("reading the authority's certificate", error))
    }

    /// Makes a token for one machine; an earlier one for the same node that nobody has used ends.
    pub(crate) async fn create_token(&self, ctx: &OpContext, new: &NewToken) -> Result<MadeToken, ApiError> {
        ctx.check("vmc.node.update", &ResourceRef::Root)?;
        let ttl = new.ttl_s.unwrap_or(DEFAULT_TTL_S);
        if !TTL_S.contains(&ttl) {
            return Err(invalid(format!(
                "a token cannot live {ttl} seconds; give from a minute to seven days"
            )));
        }
        self.invite(new.node.as_ref(), ttl, ctx.actor().name()).await
    }

    /// The same for whoever may ask for it. `by` is for the log.
    pub(crate) async fn invite(
        &self,
        wanted: Option<&Name>,
        ttl_s: u64,
        by: &str,
    ) -> Result<MadeToken, ApiError> {
        for _ in 0..MAX_CONTENTION {
            let machines = self.store.machines().await?;
            let node = match wanted {
                Some(node) => node.clone(),
                None => (1..=MAX_NUMBERED)
                    .filter_map(|number| format!("node{number:02}").parse().ok())
                    .find(|name| !machines.contains_key(name))
                    .ok_or_else(|| invalid("all names by number are taken; give one with --name"))?,
            };
            fits(&node)?;
            let before = machines.get(&node);
            if before.is_some_and(|kept| !matches!(kept.record.stage, Stage::Invited { .. })) {
                return Err(ApiError::new(
                    ErrorKind::AlreadyExists,
                    format!("the machine `{node}` is in the cluster already"),
                )
                .hint("`hearth node remove` takes it out; without --name the next free name is taken"));
            }
            let token = Token::new(node.clone(), rand::random(), &self.authorities()?.1);
            let expires_s = now_s().saturating_add(ttl_s);
            let record = MachineRecord {
                v: VERSION,
                machine: format!("{node}-{:08x}", rand::random::<u32>()),
                secret: Some(digest(&token.secret)),
                stage: Stage::Invited { expires_s },
            };
            let revision = before.map_or(0, |kept| kept.revision);
            if self.store.keep(&node, revision, &record).await? {
                tracing::info!(%node, by, expires_s, "a token was made");
                return Ok(MadeToken {
                    token: token.to_string(),
                    node,
                    expires_s,
                });
            }
        }
        Err(ApiError::new(ErrorKind::Unavailable, "too many tokens are being made at once").hint("try again"))
    }

    /// Lets a machine in that shows a good token, and gives it its certificates. `source` is where it asks from.
    pub(crate) async fn join(&self, request: &JoinRequest, source: IpAddr) -> Result<JoinAnswer, ApiError> {
        let node = &request.node;
        if request.address != source {
            let message = format!(
                "the machine says that it is reached at {}, but asks from {source}",
                request.address
            );
            return Err(invalid(message).hint(
                "machines must reach each other without address translation; `--address` names another one",
            ));
        }
        let keys = keys(request)?;
        let shown = Shown {
            secret: &request.secret,
            keys: &keys,
            address: source,
        };
        for _ in 0..MAX_CONTENTION {
            let kept = self
                .store
                .machine(node)
                .await?
                .ok_or_else(|| refused(Refusal::Unknown))?;
            let next = match kept.record.present(shown, now_s()).map_err(refused)? {
                Step::Give(certificates) => {
                    return self.welcome(node, kept.record.machine, certificates).await;
                }
                Step::Admit(admitted) => {
                    self.is_alone_at(node, source).await?;
                    admitted
                }
                Step::Sign => kept.record.at(Stage::Joined {
                    keys: keys.clone(),
                    address: source,
                    certificates: self.certificates(&kept.record.machine, request).await?,
                }),
            };
            // Whoever is first decides, and the others look again.
            if self.store.keep(node, kept.revision, &next).await? {
                tracing::info!(%node, %source, state = ?next.state(), "a machine joins");
            }
        }
        Err(contended(node))
    }

    /// Two machines at one address would speak for each other.
    async fn is_alone_at(&self, node: &Name, address: IpAddr) -> Result<(), ApiError> {
        let machines = self.store.machines().await?;
        let other = machines
            .iter()
            .find(|(name, kept)| *name != node && kept.record.address() == Some(address));
        match other {
            None => Ok(()),
            Some((name, _)) => Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the machine `{name}` of this cluster has the address {address}"),
            )
            .hint(format!(
                "if that machine is gone, remove it first: `hearth node remove {name}`"
            ))),
        }
    }

    async fn certificates(&self, machine: &str, request: &JoinRequest) -> Result<Vec<Certificate>, ApiError> {
        let failed = |error: ClientError| {
            ApiError::new(ErrorKind::Unavailable, "Aegis does not make the certificates now")
                .hint("run the same command again: the token stays good for this machine")
                .source(error)
        };
        let aegis = AegisClient::with_identity(&self.config.sign_at, &self.identity).map_err(failed)?;
        let mut certificates = Vec::new();
        for (process, path) in identities(&request.node) {
            let issue = IssueRequest {
                path,
                machine: machine.to_owned(),
                address: request.address,
                csr: csr_of(process, &request.requests)?.to_owned(),
            };
            certificates.push(Certificate {
                process: process.to_owned(),
                certificate: aegis.issue_certificate(&issue).await.map_err(failed)?.certificate,
            });
        }
        Ok(certificates)
    }

    async fn welcome(
        &self,
        node: &Name,
        machine: String,
        certificates: Vec<Certificate>,
    ) -> Result<JoinAnswer, ApiError> {
        let machines = self.store.machines().await?;
        let others = machines
            .into_iter()
            .filter(|(name, kept)| name != node && matches!(kept.record.stage, Stage::Joined { .. }))
            .filter_map(|(node, kept)| {
                Some(Neighbour {
                    node,
                    address: kept.record.address()?,
                })
            });
        Ok(JoinAnswer {
            machine,
            domain: self.config.domain.clone(),
            issuer: self.config.aegis_url.clone(),
            certificates,
            others: others.collect(),
        })
    }

    /// What the asking service seals with: it is the same service on another machine.
    pub(crate) async fn seal_key(&self, ctx: &OpContext) -> Result<SealKey, ApiError> {
        let path = if ctx.actor().is_service("aegis") {
            &self.config.seal_key_file
        } else if ctx.actor().is_service("flashdns") {
            &self.config.dns_seal_key_file
        } else {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "only services that seal what they store have a seal key",
            ));
        };
        let key = tokio::fs::read(path)
            .await
            .map_err(|error| ApiError::internal("reading a seal key", error))?;
        Ok(SealKey {
            key: STANDARD.encode(key),
        })
    }

    pub(crate) async fn list(&self, ctx: &OpContext) -> Result<MachineList, ApiError> {
        ctx.check("vmc.node.list", &ResourceRef::Root)?;
        let machines = self.store.machines().await?;
        let machines = machines.into_iter().map(|(node, kept)| Machine {
            node,
            state: kept.record.state(),
            address: kept.record.address(),
        });
        Ok(MachineList {
            machines: machines.collect(),
        })
    }
}

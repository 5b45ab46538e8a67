//! Creates join tokens, and admits the machines that present them.
//!
//! A *node name* is what users see, and can be reused. A *machine name*, `NODE-SUFFIX`, is unique to one
//! token; certificates and revocations carry it.

use std::net::IpAddr;

use chainfire_client::Retry;
use hearth_node::Layout;
use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::wire::IssueRequest;
use iam_client::{AegisClient, ClientError, Creator, OpContext, ResourceRef};
use kindling_client::Token;
use kindling_client::types::{
    Certificate, ClusterSettings, CreatedJoinToken, JoinPlan, JoinPlanDetails, JoinPlanRequest, JoinRequest,
    JoinResponse, PlannedProcess, TokenRequest,
};

use crate::app::{App, invalid};
use crate::record::{JoinAttempt, JoinStep, MachineRecord, Stage, TokenRejection, VERSION, token_digest};
use crate::roles::Roles;
use crate::signing::{self, GrantedRequests};
use crate::store::ABSENT_REVISION;

/// Allowed token lifetimes.
const TTL_RANGE_S: std::ops::RangeInclusive<u64> = 60..=7 * 24 * 3600;
const DEFAULT_TTL_S: u64 = 3600;
/// A machine name is the node name, cut to this length, plus a random suffix. The result must fit into a DNS
/// label of 63 characters.
const MAX_MACHINE_PREFIX_CHARS: usize = 54;
/// Highest number in a generated node name (`nodeNN`).
const MAX_NODE_NUMBER: u32 = 999;

fn token_error(refusal: TokenRejection) -> ApiError {
    ApiError::new(ErrorKind::PermissionDenied, refusal.to_string())
        .hint("create a new one with `hearth node token create`")
}

pub(crate) fn already_joined(node: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::AlreadyExists,
        format!("machine `{node}` is in the cluster already"),
    )
    .hint(format!(
        "choose another name, or remove it with `hearth node remove {node}`"
    ))
}

/// Converts a failure to have a certificate signed.
pub(crate) fn signing_unavailable(error: ClientError) -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        "Aegis cannot issue certificates at the moment",
    )
    .hint("run the same command again; the token stays valid for this machine")
    .source(error)
}

/// Generates a machine name: the truncated node name and a random suffix.
fn machine_name(node: &Name) -> String {
    let prefix: String = node.as_str().chars().take(MAX_MACHINE_PREFIX_CHARS).collect();
    format!("{prefix}-{:08x}", rand::random::<u32>())
}

/// Returns a machine name without its random suffix.
fn node_of_machine(machine: &str) -> Option<&str> {
    let (node, _suffix) = machine.rsplit_once('-')?;
    Some(node)
}

/// Returns the first of `node01`, `node02` and so on that is not taken.
fn first_free_node_name(is_taken: impl Fn(&Name) -> bool) -> Result<Name, ApiError> {
    (1..=MAX_NODE_NUMBER)
        .filter_map(|number| format!("node{number:02}").parse::<Name>().ok())
        .find(|name| !is_taken(name))
        .ok_or_else(|| invalid("all numbered node names are taken; choose one with --name"))
}

/// Returns the settings that a joining node inherits from this one.
fn cluster_settings(layout: Layout) -> ClusterSettings {
    // This node's Chainfire process, if it runs one, provides the Raft timing. Its configuration file is
    // preferred, because it may have been edited. The node spec is used if the file is unreadable.
    let chainfire = layout.processes_of("chainfire").into_iter().next();
    let chainfire_config = chainfire.map(|process| {
        layout
            .config(&process)
            .unwrap_or_else(|_| layout.config_from_spec(&process))
    });
    let timing = |key: &str| {
        let value = chainfire_config.as_ref()?.get("chainfire")?.get(key)?;
        u32::try_from(value.as_integer()?).ok()
    };
    ClusterSettings {
        chainfire_heartbeat_interval_ms: timing("heartbeat_interval_ms"),
        chainfire_election_timeout_ms: timing("election_timeout_ms"),
        issuer: layout.internal_issuer(),
        routed_network: layout.spec.networks.routed.to_string(),
        routed_network6: layout.spec.networks.routed6.map(|network| network.to_string()),
        user_network: layout.spec.networks.user.to_string(),
        public_name: layout.spec.public.name,
        public_url: layout.spec.public.url,
        trusted_proxies: layout.spec.public.trusted_proxies,
    }
}

impl App {
    /// Creates a token for one machine. It replaces an unused token for the same node.
    pub(crate) async fn create_token(
        &self,
        ctx: &OpContext,
        request: &TokenRequest,
    ) -> Result<CreatedJoinToken, ApiError> {
        ctx.check("vmc.node.update", &ResourceRef::Root)?;
        let ttl_s = request.ttl_s.unwrap_or(DEFAULT_TTL_S);
        if !TTL_RANGE_S.contains(&ttl_s) {
            return Err(invalid(format!(
                "a token lifetime of {ttl_s} seconds is out of range; use one minute to seven days"
            )));
        }
        let roles = Roles::parse(&request.roles)?;
        self.invite(
            request.node.as_ref(),
            &roles,
            ttl_s,
            ctx.actor().name(),
            self.authorizer.creator_of(ctx.actor()),
        )
        .await
    }

    /// Like [`Self::create_token`], for a caller that is already authorized.
    ///
    /// Without `requested_name`, a node name is generated. `actor_name` is only logged. If `creator` is
    /// given, the token works only while that creator may add nodes.
    pub(crate) async fn invite(
        &self,
        requested_name: Option<&Name>,
        roles: &Roles,
        ttl_s: u64,
        actor_name: &str,
        creator: Option<Creator>,
    ) -> Result<CreatedJoinToken, ApiError> {
        // The loop repeats if another request changes the node's record between the read and the write.
        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            let machines = self.store.machines().await?;
            // VMs and volumes still refer to a removed node by its name, so that name is reused only if the
            // caller requests it.
            let revoked = self.store.revoked().await?;
            let was_used = |name: &Name| {
                revoked
                    .iter()
                    .any(|machine| node_of_machine(machine) == Some(name.as_str()))
            };
            let node = match requested_name {
                Some(node) => node.clone(),
                None => first_free_node_name(|name| machines.contains_key(name) || was_used(name))?,
            };
            let existing = machines.get(&node);
            let has_joined =
                existing.is_some_and(|stored| !matches!(stored.value.stage, Stage::Invited { .. }));
            if has_joined {
                return Err(already_joined(&node));
            }

            let token = Token::new(node.clone(), rand::random(), &self.ca_certificates()?.pinned);
            let expires_s = now_s().saturating_add(ttl_s);
            let record = MachineRecord {
                v: VERSION,
                machine: machine_name(&node),
                secret: Some(token_digest(&token.secret, roles)),
                stage: Stage::Invited { expires_s },
                roles: roles.clone(),
                creator: creator.clone().map(Box::new),
            };
            let revision = existing.map_or(ABSENT_REVISION, |stored| stored.revision);
            let is_stored = self.store.put(&node, revision, &record).await?;
            if is_stored {
                tracing::info!(%node, roles = roles.names().join(","), by = actor_name, expires_s, "join token created");
                return Ok(CreatedJoinToken {
                    token: token.to_string(),
                    node,
                    expires_s,
                });
            }
        }
    }

    /// Checks a token's secret and expiry, and that the creator of an unused token still has permission to
    /// add nodes.
    fn check_token(&self, record: &MachineRecord, secret: &str) -> Result<(), ApiError> {
        record.authenticate(secret, now_s()).map_err(token_error)?;
        if let Some(creator) = &record.creator
            && !self.authorizer.creator_may(creator, "vmc.node.update")?
        {
            return Err(token_error(TokenRejection::Revoked));
        }
        Ok(())
    }

    /// Returns the record of a valid token, without consuming the token.
    pub(crate) async fn record_of_token(&self, request: &JoinPlanRequest) -> Result<MachineRecord, ApiError> {
        let stored = self.store.machine(&request.node).await?;
        let record = stored.ok_or_else(|| token_error(TokenRejection::Unknown))?.value;
        self.check_token(&record, &request.secret)?;
        Ok(record)
    }

    /// Returns the roles and certificates that a token grants, without consuming the token.
    pub(crate) async fn join_plan(&self, request: &JoinPlanRequest) -> Result<JoinPlanDetails, ApiError> {
        let record = self.record_of_token(request).await?;
        let processes = record
            .roles
            .processes(&request.node)
            .into_iter()
            .map(|role| PlannedProcess {
                process: role.join_name(),
                identity: role.identity_on(request.node.as_str()),
            });
        let layout = self.config.node_dir.as_deref().map(Layout::load).transpose();
        let layout = layout.map_err(|error| ApiError::internal("reading the node spec", error))?;
        let public_address = layout.as_ref().and_then(|layout| layout.spec.public.address);
        let mut details = JoinPlanDetails::from(JoinPlan {
            roles: record.roles.names(),
            processes: processes.collect(),
            settings: layout.map(cluster_settings),
        });
        details.public_address = public_address;
        Ok(details)
    }

    /// Admits a machine with a valid token and returns its certificates. `source` is the address that the
    /// request came from.
    ///
    /// Each pass of the loop advances the stored record by one stage: invited, admitted, joined. Admission
    /// binds the record to the machine's keys before any certificate is signed, so a token never yields
    /// certificates for two sets of keys. After a crash, the same request continues from the stored stage.
    pub(crate) async fn join(&self, request: &JoinRequest, source: IpAddr) -> Result<JoinResponse, ApiError> {
        let node = &request.node;
        if request.address != source {
            let message = format!(
                "the machine's address is {}, but its request comes from {source}",
                request.address
            );
            return Err(invalid(message)
                .hint("machines must reach each other without NAT; --address selects another address"));
        }
        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            let stored = self
                .store
                .machine(node)
                .await?
                .ok_or_else(|| token_error(TokenRejection::Unknown))?;
            let record = stored.value;
            self.check_token(&record, &request.secret)?;
            let requested = signing::check(node, &record.roles, &request.requests)?;

            let attempt = JoinAttempt {
                secret: &request.secret,
                keys: &requested.keys,
                address: source,
            };
            let next_record = match record.next_step(attempt, now_s()).map_err(token_error)? {
                JoinStep::Respond(certificates) => {
                    return self.join_response(node, record.machine, certificates).await;
                }
                JoinStep::Admit(admitted) => {
                    self.check_address_is_free(node, source).await?;
                    admitted
                }
                JoinStep::Sign => {
                    let certificates = self
                        .issue_certificates(&record.machine, source, &requested)
                        .await?;
                    record.with_stage(Stage::Joined {
                        certificates,
                        keys: requested.keys,
                        address: source,
                    })
                }
            };
            // The write is conditional on the revision that was read. If a concurrent request wins, the next
            // pass sees its record.
            let is_stored = self.store.put(node, stored.revision, &next_record).await?;
            if is_stored {
                tracing::info!(%node, %source, state = ?next_record.state(), "machine is joining");
            }
        }
    }

    /// Fails if another machine has `address`. Two machines with the same address could impersonate each
    /// other.
    pub(crate) async fn check_address_is_free(&self, node: &Name, address: IpAddr) -> Result<(), ApiError> {
        let machines = self.store.machines().await?;
        let other = machines
            .iter()
            .find(|(name, stored)| *name != node && stored.value.address() == Some(address));
        let Some((name, _)) = other else { return Ok(()) };
        Err(ApiError::new(
            ErrorKind::AlreadyExists,
            format!("machine `{name}` already has the address {address}"),
        )
        .hint(format!(
            "if that machine is gone, remove it first: `hearth node remove {name}`"
        )))
    }

    /// Has Aegis, the cluster's identity service, sign each of the requests.
    async fn issue_certificates(
        &self,
        machine: &str,
        address: IpAddr,
        requested: &GrantedRequests<'_>,
    ) -> Result<Vec<Certificate>, ApiError> {
        let aegis =
            AegisClient::with_identity(&self.config.sign_at, &self.identity).map_err(signing_unavailable)?;
        let mut certificates = Vec::new();
        for (request, identity) in &requested.certificates {
            let issue = IssueRequest {
                path: identity.clone(),
                machine: machine.to_owned(),
                address,
                csr: request.csr.clone(),
            };
            let issued = aegis
                .issue_certificate(&issue)
                .await
                .map_err(signing_unavailable)?;
            certificates.push(Certificate {
                process: request.process.clone(),
                certificate: issued.certificate,
            });
        }
        Ok(certificates)
    }

    async fn join_response(
        &self,
        node: &Name,
        machine: String,
        certificates: Vec<Certificate>,
    ) -> Result<JoinResponse, ApiError> {
        let mut others = self.control_plane().await?;
        others.retain(|other| other.node != *node);
        Ok(JoinResponse {
            machine,
            domain: self.config.domain.clone(),
            issuer: self.config.aegis_url.clone(),
            certificates,
            others,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_name_gives_a_valid_machine_name() {
        // The shortest name, the longest name, and a name that is cut right after a hyphen.
        for node in [
            "a".to_owned(),
            "x".repeat(63),
            format!("{}-{}", "x".repeat(53), "y".repeat(9)),
        ] {
            let machine = machine_name(&node.parse().unwrap());
            assert!(machine.parse::<Name>().is_ok(), "{machine}");
        }
    }
}

//! Measures an authorization decision inside a service, which holds all bindings in memory.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use hearth_types::{BindingId, OrganisationId, PrincipalId, ProjectId};
use iam_authn::token::{AccessClaims, PublicKey, SigningKey, sign};
use iam_authz::{Binding, Node, Organisation, Principal, PrincipalKind, Project, ResourceRef, Role, Subject};
use iam_client::records::{SigningKeyRecord, VERSION, signing_key_key};
use iam_client::{Authorizer, AuthorizerConfig, DEFAULT_AUDIENCE, Snapshot};
use rcgen::PublicKeyData as _;
use uuid::Uuid;

use crate::bench::measurement::median;
use crate::bench::procfs::proc_field_mib;
use crate::bench::summary::table::{SCALE_FACTOR, Sample, Side, Table};

const BINDINGS: usize = 10_000;
/// Number of decisions in one round.
const DECISIONS: usize = 200_000;
/// Number of access tokens that the decisions cycle through.
const ACTORS: usize = 2000;
const ORGANISATIONS: usize = 10;
/// Binding `n` is on project `n * PROJECT_STRIDE`, modulo the number of projects.
const PROJECT_STRIDE: usize = 7;
/// Token `n` belongs to user `n * USER_STRIDE`, modulo the number of users.
const USER_STRIDE: usize = 13;
const ISSUER: &str = "https://aegis.test";

/// A generated policy with one user per four bindings and one project per ten.
#[derive(Clone, Copy)]
struct Policy {
    bindings: usize,
}

/// Returns a deterministic id. Each type of entity passes another `kind`, so that their ids differ.
fn id(kind: u128, n: usize) -> Uuid {
    Uuid::from_u128(kind << 64 | n as u128)
}

fn organisation(n: usize) -> OrganisationId {
    OrganisationId::from_uuid(id(3, n % ORGANISATIONS))
}

impl Policy {
    fn user(self, n: usize) -> PrincipalId {
        PrincipalId::from_uuid(id(1, n % (self.bindings / 4)))
    }

    fn project(self, n: usize) -> ProjectId {
        ProjectId::from_uuid(id(2, n % (self.bindings / 10)))
    }

    /// Builds the policy. Nine in ten bindings are on projects, and the rest are on organisations.
    fn snapshot(self) -> Result<Snapshot> {
        let mut snapshot = Snapshot::empty();
        let world = snapshot.world_mut();
        for n in 0..ORGANISATIONS {
            let name = format!("o{n}").parse()?;
            world.put_organisation(organisation(n), Organisation { name });
        }
        for n in 0..self.bindings / 10 {
            let project = Project {
                name: format!("p{n}").parse()?,
                organisation: organisation(n),
                folder: None,
            };
            world.put_project(self.project(n), project);
        }
        for n in 0..self.bindings / 4 {
            let user = Principal {
                kind: PrincipalKind::User,
                name: format!("u{n}").parse()?,
                disabled: false,
                epoch: 1,
                project: None,
                boundary: None,
            };
            world.put_principal(self.user(n), user);
        }
        for n in 0..self.bindings {
            world.put_binding(Binding {
                id: BindingId::from_uuid(id(4, n)),
                subject: Subject::User(self.user(n)),
                role: Role::ALL[n % 3].into(),
                node: match n % 10 {
                    0 => Node::Organisation(organisation(n / 10)),
                    _ => Node::Project(self.project(n * PROJECT_STRIDE)),
                },
                condition: None,
            });
        }
        Ok(snapshot)
    }

    fn token(self, user: usize, key: &SigningKey) -> Result<String> {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let claims = AccessClaims {
            iss: ISSUER.to_owned(),
            sub: self.user(user),
            aud: DEFAULT_AUDIENCE.to_owned(),
            exp: now + 600,
            iat: now,
            jti: user.to_string(),
            client_id: "bench".to_owned(),
            epoch: 1,
            scope: None,
            mfa_at: None,
        };
        Ok(sign(&claims, key)?)
    }
}

pub(super) fn measure(table: &mut Table, rounds: usize) -> Result<()> {
    let pair = rcgen::KeyPair::generate()?;
    let key = SigningKey::from_pkcs8_der("bench", &pair.serialize_der());
    let public = SigningKeyRecord {
        v: VERSION,
        key: PublicKey::from_point("bench", pair.der_bytes())?,
    };
    let resident = || proc_field_mib(std::process::id(), "status", "RssAnon:");
    // The authorizers stay alive, so that the larger policy cannot reuse the memory of the smaller one.
    let mut authorizers = Vec::new();
    for (bindings, rounds) in [(BINDINGS, rounds), (BINDINGS * SCALE_FACTOR, 1)] {
        let policy = Policy { bindings };
        let before = resident()?;
        let mut snapshot = policy.snapshot()?;
        let memory = resident()? - before;
        snapshot.apply(&signing_key_key("bench"), Some(&serde_json::to_vec(&public)?));
        let config = AuthorizerConfig::new(ISSUER, "hearth.internal");
        let authorizer = Authorizer::from_snapshot(config, snapshot, Duration::ZERO);
        for _ in 0..rounds {
            let micros = median_decision_us(&authorizer, policy, &key)?;
            table.add(
                &format!("Aegis, {bindings} bindings: a decision, us"),
                Side::Hearth,
                Sample::cost(micros),
            );
        }
        table.add(
            &format!("Aegis, {bindings} bindings: memory, MiB"),
            Side::Hearth,
            Sample::cost(memory),
        );
        authorizers.push(authorizer);
    }
    Ok(())
}

/// Returns the median time of a decision in microseconds.
fn median_decision_us(authorizer: &Authorizer, policy: Policy, key: &SigningKey) -> Result<f64> {
    let mut actors = Vec::new();
    for n in 0..ACTORS {
        actors.push(authorizer.authenticate(&policy.token(n * USER_STRIDE, key)?, SystemTime::now())?);
    }
    let mut times = Vec::with_capacity(DECISIONS);
    let mut allowed = 0;
    for n in 0..DECISIONS {
        // Every second request targets a project on which the user has a binding.
        let binding = n % ACTORS * USER_STRIDE % (policy.bindings / 4);
        let vm = ResourceRef::Child {
            project: policy.project(if n % 2 == 0 { binding * PROJECT_STRIDE } else { n }),
            kind: "vm",
            id: "one".to_owned(),
        };
        let started = Instant::now();
        let decision = authorizer.check(&actors[n % ACTORS], "vmc.vm.get", &vm);
        times.push(started.elapsed());
        if decision.is_ok() {
            allowed += 1;
        }
    }
    ensure!(
        (DECISIONS / 4..DECISIONS * 3 / 4).contains(&allowed),
        "{allowed} of {DECISIONS} requests were allowed; about half should be"
    );
    Ok(median(&times, |time| time.as_secs_f64() * 1e6))
}

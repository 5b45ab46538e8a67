//! Access control and quotas for keyspaces. They come from the configuration and from the placement driver's
//! rules for tenant databases. The rules are stored on disk, so that a store that starts while the placement
//! driver is unreachable enforces the last ones it received.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use flaredb_client::wire::own;
use flaredb_core::access::{Access, Grants};
use flaredb_core::keys::KeyspaceId;
use flaredb_core::quota::{TokenBucket, database_full_message, rate_share};
use flaredb_core::region::Region;
use hearth_disk::durable;
use hearth_scrub::{CheckError, Reader};
use hearth_service::clock::now_ms;
use hearth_service::tls::{PeerIdentity, Plaintext};
use http::Extensions;
use prost::Message;
use tonic::Status;

use crate::config::Grant;
use crate::convert;
use crate::store::Refusal;

const FILE: &str = "rules";
/// The protobuf key of a `fixed32` field 1000. The file ends with this field, which holds a checksum of the
/// rest. Earlier releases skip it, and write none.
const CHECKSUM_KEY: [u8; 2] = [0xc5, 0x3e];

fn write_file(dir: &Path, rules: &own::Rules) -> io::Result<()> {
    let mut bytes = rules.encode_to_vec();
    let checksum = crc32fast::hash(&bytes);
    bytes.extend(CHECKSUM_KEY);
    bytes.extend(checksum.to_le_bytes());
    durable::write(&dir.join(FILE), &bytes, 0o666)
}

fn decode_file(bytes: &[u8]) -> Option<own::Rules> {
    if let Some((rest, checksum)) = bytes.split_last_chunk()
        && let Some(encoded) = rest.strip_suffix(&CHECKSUM_KEY)
    {
        let is_intact = crc32fast::hash(encoded) == u32::from_le_bytes(*checksum);
        return own::Rules::decode(encoded).ok().filter(|_| is_intact);
    }
    // An earlier release's file has no unknown field, unlike one in which the checksum's key is damaged.
    let rules = own::Rules::decode(bytes).ok()?;
    (rules.encoded_len() == bytes.len()).then_some(rules)
}

/// Reads the stored rules. A damaged file is set aside, and replaced with `replacement`.
fn read_or_replace(dir: &Path, reader: &Reader, replacement: own::Rules) -> io::Result<own::Rules> {
    let bytes = match reader.read(&dir.join(FILE)) {
        Ok(bytes) => bytes.unwrap_or_default(),
        Err(CheckError::Io { source, .. }) => return Err(source),
        Err(CheckError::Damaged { reason, .. }) => return replace_file(dir, reason.as_bytes(), replacement),
    };
    match decode_file(&bytes) {
        Some(rules) => Ok(rules),
        None => replace_file(dir, &bytes, replacement),
    }
}

fn replace_file(dir: &Path, damaged: &[u8], replacement: own::Rules) -> io::Result<own::Rules> {
    replica_repair::set_file_aside(dir, FILE, damaged)?;
    write_file(dir, &replacement)?;
    Ok(replacement)
}

/// The rule and rate limiter of a tenant's database.
#[derive(Debug)]
struct Database {
    rule: own::Rule,
    /// `None` if the database has no rate limit.
    bucket: Option<Mutex<TokenBucket>>,
}

/// One revision of the placement driver's rules, indexed for lookups.
#[derive(Debug, Default)]
struct RuleSet {
    revision: u64,
    databases: BTreeMap<KeyspaceId, Database>,
    /// The keyspaces that each certificate identity may access.
    keyspaces_by_identity: BTreeMap<String, BTreeSet<KeyspaceId>>,
}

impl RuleSet {
    fn new(rules: own::Rules) -> RuleSet {
        let mut rule_set = RuleSet {
            revision: rules.revision,
            ..RuleSet::default()
        };
        for rule in rules.databases {
            let id = KeyspaceId(rule.keyspace);
            for identity in &rule.identities {
                rule_set
                    .keyspaces_by_identity
                    .entry(identity.clone())
                    .or_default()
                    .insert(id);
            }
            let limited = rule.quota_rps > 0;
            let bucket = limited.then(|| Mutex::new(TokenBucket::new(rule.quota_rps, now_ms())));
            rule_set.databases.insert(id, Database { rule, bucket });
        }
        rule_set
    }
}

/// The access rules and quotas that this store enforces.
#[derive(Debug)]
pub(crate) struct Rules {
    configured: Grants,
    current: RwLock<Arc<RuleSet>>,
    /// Locked while the file is read or written.
    dir: Mutex<PathBuf>,
}

impl Rules {
    /// Combines the configured grants with the rules stored in `dir`. An unreadable rules file is an error. After a
    /// damaged one, tenants have no access until the placement driver has sent the rules again.
    pub(crate) fn load(dir: &Path, configured: &[Grant]) -> io::Result<Rules> {
        let mut grants = Grants::default();
        for grant in configured {
            for keyspace in &grant.keyspaces {
                grants.add(&grant.identity, KeyspaceId(*keyspace));
            }
        }
        let stored = read_or_replace(dir, &Reader::Closed, own::Rules::default())?;
        Ok(Rules {
            configured: grants,
            current: RwLock::new(Arc::new(RuleSet::new(stored))),
            dir: Mutex::new(dir.to_owned()),
        })
    }

    /// Writes the file again if it is damaged.
    pub(crate) fn mend(&self, reader: &Reader) -> io::Result<()> {
        let dir = self.dir.lock().unwrap_or_else(PoisonError::into_inner);
        read_or_replace(&dir, reader, self.to_wire()).map(drop)
    }

    fn current(&self) -> Arc<RuleSet> {
        self.current
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn revision(&self) -> u64 {
        self.current().revision
    }

    /// Returns the rules as the placement driver last sent them.
    pub(crate) fn to_wire(&self) -> own::Rules {
        let current = self.current();
        own::Rules {
            revision: current.revision,
            databases: current
                .databases
                .values()
                .map(|database| database.rule.clone())
                .collect(),
        }
    }

    /// Replaces the rules. They are written to disk before they take effect, so a crash cannot restore access
    /// that was already revoked.
    pub(crate) fn set(&self, rules: own::Rules) -> io::Result<()> {
        let dir = self.dir.lock().unwrap_or_else(PoisonError::into_inner);
        write_file(&dir, &rules)?;
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(RuleSet::new(rules));
        Ok(())
    }

    /// Returns the keyspaces that a request's sender may access, based on the identity that the listener put
    /// into the request's extensions.
    pub(crate) fn access(&self, extensions: &Extensions) -> Result<Access, Status> {
        if let Some(identity) = extensions.get::<PeerIdentity>() {
            let mut access = self.configured.access_for(&identity.path);
            if let Access::Some(keyspaces) = &mut access {
                let current = self.current();
                let granted_by_rules = current.keyspaces_by_identity.get(&identity.path);
                keyspaces.extend(granted_by_rules.into_iter().flatten());
            }
            return Ok(access);
        }
        if extensions.get::<Plaintext>().is_some() {
            return Ok(Grants::plaintext_access());
        }
        Err(Status::unauthenticated("a client certificate is required"))
    }

    /// Returns whether any database has a rate limit.
    pub(crate) fn has_rate_limits(&self) -> bool {
        self.current()
            .databases
            .values()
            .any(|database| database.bucket.is_some())
    }

    /// Sets this store's share of each database's rate limit, in proportion to the number of its regions that
    /// the store leads.
    pub(crate) fn update_rate_shares(&self, led_per_keyspace: &BTreeMap<KeyspaceId, usize>) {
        for (id, database) in &self.current().databases {
            if let Some(bucket) = &database.bucket {
                let led_regions = led_per_keyspace.get(id).copied().unwrap_or(0);
                let rate = rate_share(
                    database.rule.quota_rps,
                    led_regions,
                    database.rule.regions as usize,
                );
                bucket
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .set_rate(rate);
            }
        }
    }

    /// Charges a request to the rate limit of the region's database. Platform requests, which have full
    /// access, are exempt.
    pub(crate) fn check_rate_limit(&self, region: &Region, access: &Access) -> Result<(), Refusal> {
        if *access == Access::All {
            return Ok(());
        }
        let current = self.current();
        let database = region.keyspace().and_then(|(_, id)| current.databases.get(&id));
        let Some(database) = database else {
            return Ok(());
        };
        let Some(bucket) = &database.bucket else {
            return Ok(());
        };
        let admission = bucket
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take(now_ms());
        admission.map_err(|wait_ms| {
            let rule = &database.rule;
            let message = format!(
                "the database `{}` is at its limit of {} requests a second",
                rule.name, rule.quota_rps
            );
            convert::rate_limited(message, wait_ms).into()
        })
    }

    /// Fails if the region's database has reached its size quota. Callers with full access are exempt, so
    /// that a full database can be restored.
    pub(crate) fn check_size_quota(&self, region: &Region, access: &Access) -> Result<(), Refusal> {
        if *access == Access::All {
            return Ok(());
        }
        let current = self.current();
        let database = region.keyspace().and_then(|(_, id)| current.databases.get(&id));
        match database.map(|database| &database.rule) {
            Some(rule) if rule.full => Err(Refusal::LimitReached(database_full_message(
                &rule.name,
                rule.quota_bytes,
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the size quota in bytes of the region's database, if it has one, and whether it has been
    /// reached.
    pub(crate) fn size_quota(&self, region: &Region) -> Option<(u64, bool)> {
        let (_, id) = region.keyspace()?;
        let current = self.current();
        let rule = &current.databases.get(&id)?.rule;
        (rule.quota_bytes > 0).then_some((rule.quota_bytes, rule.full))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use flaredb_core::keys::{Mode, bounds};

    use super::*;

    #[test]
    fn rules_persist_and_apply_only_to_their_database() {
        let dir = tempfile::tempdir().unwrap();
        let rules = Rules::load(dir.path(), &[]).unwrap();
        let rule = |keyspace, full| own::Rule {
            keyspace,
            name: format!("db{keyspace}"),
            identities: vec![format!("database/db{keyspace}")],
            quota_bytes: 100,
            quota_rps: 2,
            full,
            regions: 2,
        };
        // Database 3 is full and database 4 is not. Keyspace 0 has no rule.
        let new_rules = own::Rules {
            revision: 9,
            databases: vec![rule(3, true), rule(4, false)],
        };
        rules.set(new_rules).unwrap();
        let rules = Rules::load(dir.path(), &[]).unwrap();
        assert_eq!(rules.revision(), 9);
        let region = |id| {
            let (start, end) = bounds(Mode::Raw, KeyspaceId(id));
            Region {
                start,
                end,
                ..Region::default()
            }
        };
        let tenant = Access::Some(BTreeSet::from([KeyspaceId(3)]));

        // Only the full database rejects writes, and not those of a caller with full access.
        let check_quota = |id, access| rules.check_size_quota(&region(id), access);
        assert!(
            matches!(check_quota(3, &tenant), Err(Refusal::LimitReached(message)) if message.contains("`db3`"))
        );
        assert!(check_quota(4, &tenant).is_ok());
        assert!(check_quota(0, &tenant).is_ok());
        assert!(check_quota(3, &Access::All).is_ok());

        // The rate limit, too, applies only to its database and exempts a caller with full access.
        let admitted_of_ten = |id, access| {
            (0..10)
                .filter(|_| rules.check_rate_limit(&region(id), access).is_ok())
                .count()
        };
        assert!(admitted_of_ten(3, &tenant) < 10);
        assert_eq!(admitted_of_ten(3, &Access::All), 10);
        assert_eq!(admitted_of_ten(0, &tenant), 10);
    }

    #[test]
    fn rules_survive_a_power_cut() {
        // `begin` runs this test again under a tracer, which checks that all is synced at each `acknowledge`.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let rules = Rules::load(scenario.dir(), &[]).unwrap();
        rules
            .set(own::Rules {
                revision: 9,
                databases: Vec::new(),
            })
            .unwrap();
        scenario.acknowledge("set");
    }

    #[test]
    fn new_rules_revoke_access_even_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let rules = Rules::load(dir.path(), &[]).unwrap();
        let mut caller = Extensions::new();
        // A caller without a certificate is rejected.
        rules.access(&caller).unwrap_err();
        caller.insert(PeerIdentity {
            trust_domain: "hearth.internal".to_owned(),
            path: "tenant/acme".to_owned(),
        });
        // The first rules grant the caller keyspace 3. The next ones grant it to someone else.
        for (identity, has_access) in [("tenant/acme", true), ("tenant/other", false)] {
            let rule = own::Rule {
                keyspace: 3,
                identities: vec![identity.to_owned()],
                ..own::Rule::default()
            };
            let next = own::Rules {
                revision: rules.revision() + 1,
                databases: vec![rule],
            };
            rules.set(next).unwrap();
            let restarted = Rules::load(dir.path(), &[]).unwrap();
            for current in [&rules, &restarted] {
                let access = current.access(&caller).unwrap();
                assert_eq!(access.allows(Some(KeyspaceId(3))), has_access);
                assert!(!access.allows(Some(KeyspaceId(4))));
            }
        }
    }

    #[test]
    fn unreadable_rules_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        Rules::load(dir.path(), &[]).unwrap();
        fs::create_dir(&path).unwrap();
        Rules::load(dir.path(), &[]).unwrap_err();
    }

    #[test]
    fn every_flipped_bit_is_found_and_the_file_is_replaced() {
        let rules = own::Rules {
            revision: 5,
            databases: vec![own::Rule {
                keyspace: 3,
                identities: vec!["tenant/acme".to_owned()],
                ..own::Rule::default()
            }],
        };
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        write_file(dir.path(), &rules).unwrap();
        let intact = fs::read(&path).unwrap();
        // Earlier releases read this file, and this one reads theirs.
        assert_eq!(own::Rules::decode(intact.as_slice()).unwrap(), rules);
        assert_eq!(decode_file(&rules.encode_to_vec()).as_ref(), Some(&rules));
        for bit in 0..8 * intact.len() {
            let mut flipped = intact.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode_file(&flipped), None, "bit {bit}");
        }

        let running = Rules::load(dir.path(), &[]).unwrap();
        let not_protobuf = [7_u8];
        fs::write(&path, not_protobuf).unwrap();
        running.mend(&Reader::Closed).unwrap();
        assert_eq!(fs::read(&path).unwrap(), intact);
        fs::write(&path, not_protobuf).unwrap();
        assert_eq!(
            Rules::load(dir.path(), &[]).unwrap().to_wire(),
            own::Rules::default()
        );
    }
}

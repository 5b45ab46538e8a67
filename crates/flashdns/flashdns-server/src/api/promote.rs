//! Promotes a secondary zone to a primary zone. The switch is one transaction, so the zone is served
//! throughout.

use std::{sync::Arc, time::Duration};

use flashdns_client::{
    dnssec::ImportedKey,
    zones::{PromoteZone, Visibility, ZoneDetails},
};
use flashdns_core::{
    DnsName, RrSet, Rtype,
    dnssec::{Denial, keys, nsec3},
    serial,
};
use flashdns_nameserver::{
    model::{NameData, Names, ZoneOptions},
    store::{
        dnssec::{StoredZone, import::ForeignKey},
        secondary::SecondaryZone,
    },
};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};

use super::{
    app::{App, invalid},
    dnssec::{check_denial, import_error, parse_imported_key},
    placement::APPROVE,
    secondary::{not_transferred, secondary_details},
    zone_ref::parse_existing_zone,
    zones::{InitialState, NewPrimary, Promotion, apply_update},
};

/// Maximum wait for the final refresh before a promotion.
const FINAL_REFRESH_TIMEOUT: Duration = Duration::from_secs(15);
const REFRESH_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A digest of the whole zone (RFC 8976), which the next change would invalidate.
const ZONEMD: Rtype = Rtype(63);
/// The private record type in which BIND tracks its signing progress.
const BIND_SIGNING_STATE: Rtype = Rtype(65_534);
/// The position of the key tag in an RRSIG (RFC 4034, 3.1).
const RRSIG_KEY_TAG: std::ops::Range<usize> = 16..18;
/// In a DNSKEY, the algorithm and the public key follow the flags and the protocol.
const DNSKEY_ALGORITHM_OFFSET: usize = 3;

fn failed_precondition(message: String) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message)
}

/// Returns whether the old primary generates records of this type itself. A promotion drops them.
fn is_generated(rtype: Rtype, is_apex: bool) -> bool {
    match rtype {
        Rtype::RRSIG | Rtype::NSEC | Rtype::NSEC3 | Rtype::NSEC3PARAM => true,
        Rtype::DNSKEY | Rtype::CDS | Rtype::CDNSKEY | ZONEMD | BIND_SIGNING_STATE => is_apex,
        _ => false,
    }
}

/// Copies a zone's records with a new serial, without those that the old primary generated.
fn copy_records(snapshot: &flashdns_core::Snapshot, apex: &DnsName, new_serial: u32) -> Names {
    let name_entry = |name: DnsName| {
        let is_apex = name == *apex;
        let sets: Vec<RrSet> = snapshot
            .sets(&name)
            .into_iter()
            .filter(|set| !is_generated(set.rtype(), is_apex))
            .map(|set| serial::with_serial(&set, new_serial))
            .collect();
        (name, NameData::from(sets))
    };
    snapshot.names_within(apex).into_iter().map(name_entry).collect()
}

fn rdatas(apex_data: &NameData, rtype: Rtype) -> &[Box<[u8]>] {
    apex_data.set(rtype).map_or(&[], RrSet::rdatas)
}

/// Returns whether the apex has an RRSIG that covers `rtype` and was made by the key with this `tag`.
fn is_signed_by(apex_data: &NameData, tag: u16, rtype: Rtype) -> bool {
    let is_match = |rrsig: &[u8]| {
        rrsig.starts_with(&rtype.0.to_be_bytes()) && rrsig.get(RRSIG_KEY_TAG) == Some(&tag.to_be_bytes())
    };
    rdatas(apex_data, Rtype::RRSIG)
        .iter()
        .any(|rrsig| is_match(rrsig))
}

fn not_found(name: &DnsName) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("secondary zone `{name}` not found"))
        .hint("list zones with `hearth dns zones`")
}

/// Triggers a final refresh of each zone, and waits until it succeeds, fails or times out.
///
/// The old primary may have raised the serial since the last refresh, for example by signing again. If the
/// promoted zone continued from an older serial, secondaries that already have the newer one would not
/// transfer it.
async fn catch_up(secondaries: &[&Arc<SecondaryZone>]) {
    let started_s = hearth_service::clock::now_s();
    let mut pending = secondaries.to_vec();
    let refresh_all = async {
        while !pending.is_empty() {
            for secondary in &pending {
                secondary.refresh.wake.notify_one();
            }
            tokio::time::sleep(REFRESH_POLL_INTERVAL).await;
            pending.retain(|secondary| {
                let has_failed = secondary.refresh.status().problem.is_some();
                let refreshed_s = secondary.refresh.status().refreshed_s;
                let has_refreshed = refreshed_s.is_some_and(|at_s| at_s > started_s);
                !has_failed && !has_refreshed
            });
        }
    };
    // After a timeout, the promotion continues with the copies that this server has.
    let _ = tokio::time::timeout(FINAL_REFRESH_TIMEOUT, refresh_all).await;
}

impl App {
    pub(crate) async fn promote_zone(
        &self,
        ctx: &OpContext,
        zone_name: &str,
        request: PromoteZone,
    ) -> Result<ZoneDetails, ApiError> {
        ctx.check(APPROVE, &ResourceRef::Root)?;
        let name = parse_existing_zone(zone_name)?;
        let secondaries = self.secondaries.load_full();
        let secondary = secondaries.get(&name).ok_or_else(|| not_found(&name))?;
        catch_up(&[secondary]).await;
        if secondary.definition.is_catalog {
            return self.promote_members(ctx, &name, &request).await;
        }
        self.promote_secondary(ctx, name, request).await
    }

    /// Promotes every member of a catalog that can be promoted, and returns the catalog, which stays a secondary zone.
    async fn promote_members(
        &self,
        ctx: &OpContext,
        catalog: &DnsName,
        request: &PromoteZone,
    ) -> Result<ZoneDetails, ApiError> {
        let secondaries = self.secondaries.load_full();
        let secondary = secondaries.get(catalog).ok_or_else(|| not_found(catalog))?;
        let members = Vec::from_iter(
            secondaries
                .iter()
                .filter(|member| member.definition.catalog.as_ref() == Some(catalog)),
        );
        if members.is_empty() && secondary.records.soa().is_none() {
            return Err(not_transferred(catalog));
        }
        catch_up(&members).await;
        let mut failures = Vec::new();
        for name in members.iter().map(|member| &member.name) {
            // The request holds the keys of all signed members, so keep only those that may be this member's.
            // A key without a DNSKEY names no zone, so it may be anyone's. A key with a DNSKEY of another
            // zone fails to parse.
            let mut member_request = request.clone();
            let is_signed = self
                .secondaries
                .load()
                .get(name)
                .is_some_and(|member| member.records.tree().is_signed(name));
            let may_belong_to_member = |key: &ImportedKey| {
                key.dnskey.is_none() || parse_imported_key(name, key, self.clock.now_s()).is_ok()
            };
            member_request
                .keys
                .retain(|key| is_signed && may_belong_to_member(key));
            if let Err(error) = self.promote_secondary(ctx, name.clone(), member_request).await {
                failures.push(format!("`{name}`: {}", error.message));
            }
        }
        if let Some(first) = failures.first() {
            let failed = failures.len();
            let total = members.len();
            return Err(failed_precondition(format!(
                "{failed} of the catalog's {total} members were not promoted; the first is {first}"
            ))
            .hint("they are still secondary zones; promote them one by one"));
        }
        Ok(secondary_details(secondary))
    }

    async fn promote_secondary(
        &self,
        ctx: &OpContext,
        name: DnsName,
        request: PromoteZone,
    ) -> Result<ZoneDetails, ApiError> {
        let secondary = self
            .secondaries
            .load()
            .get(&name)
            .cloned()
            .ok_or_else(|| not_found(&name))?;
        let config = &secondary.definition;
        // Who may transfer the zone from this server, and who is notified. The primary zone inherits this.
        let outbound = secondary.onward.clone();
        // The promotion needs the Chainfire revision of the stored configuration, which is its `generation`.
        // A catalog's member has no stored configuration, and an absent key has the revision 0.
        let is_catalog_member = config.catalog.is_some();
        let config_revision = if is_catalog_member { 0 } else { config.generation };
        let snapshot = secondary.records.tree().clone();
        let current_serial = secondary.records.serial().ok_or_else(|| not_transferred(&name))?;

        // Choose the serial and the options.
        let update = request.options.unwrap_or_default();
        if update.producer.is_some() {
            return Err(invalid("a promoted zone cannot become a catalog zone"));
        }
        let new_serial = update.serial.unwrap_or(current_serial.wrapping_add(1));
        if !serial::is_newer(new_serial, current_serial) {
            return Err(invalid(format!(
                "the serial {new_serial} is not newer than the zone's serial {current_serial}"
            )));
        }
        let mut options = ZoneOptions {
            // Like the secondary zone, the promoted zone answers everyone, unless the request says otherwise.
            visibility: Visibility::Shared,
            ..outbound.options.clone()
        };
        apply_update(&update, &mut options)?;

        // A signed zone keeps its keys, unless the request asks for an unsigned zone.
        let stays_signed = snapshot.is_signed(&name) && !request.unsigned;
        if !stays_signed && !request.keys.is_empty() {
            return Err(invalid(format!(
                "keys were given, but `{name}` would not be signed"
            )));
        }
        let dnssec = if stays_signed {
            let apex_data: NameData = snapshot.sets(&name).into();
            Some(self.adopt_keys(&name, &apex_data, &request.keys)?)
        } else {
            None
        };

        // Copy the records, and replace the secondary zone.
        let apex = name.clone();
        let collect_names = move || copy_records(&snapshot, &apex, new_serial);
        let new_zone = NewPrimary {
            names: self.run_blocking(collect_names).await?,
            project: request.project,
            name,
            options,
        };
        let initial = InitialState {
            dnssec,
            serves_chain: true,
            promotion: Some(Promotion {
                config_revision,
                outbound,
            }),
            ..InitialState::default()
        };
        let promoted = self.create_or_promote(ctx, new_zone, initial).await?;
        Ok(self.details(&promoted))
    }

    /// Builds the zone's DNSSEC state so that it publishes the same DNSKEY records as the old primary, and
    /// uses the same denial of existence (NSEC or NSEC3).
    fn adopt_keys(
        &self,
        zone: &DnsName,
        apex_data: &NameData,
        imported_keys: &[ImportedKey],
    ) -> Result<StoredZone, ApiError> {
        let now_s = self.clock.now_s();
        let mut key_files = Vec::new();
        for key in imported_keys {
            // A key parses only if it has a role or a DNSKEY. If it has neither, any role will do, because
            // the real role is taken from the zone's DNSKEY records below.
            let mut key = key.clone();
            if key.role.is_none() && key.dnskey.is_none() {
                key.role = Some(flashdns_client::types::KeyRole::Zsk);
            }
            key_files.push(parse_imported_key(zone, &key, now_s)?);
        }

        // Match each published DNSKEY with its private key, ignoring the flags.
        let mut foreign_keys = Vec::new();
        for dnskey in rdatas(apex_data, Rtype::DNSKEY) {
            let tag = keys::tag(dnskey);
            let algorithm_and_public_key = dnskey.get(DNSKEY_ALGORITHM_OFFSET..);
            let file_index = key_files.iter().position(|file| {
                file.pair.is_some() && file.dnskey.get(DNSKEY_ALGORITHM_OFFSET..) == algorithm_and_public_key
            });
            let pair = file_index.and_then(|index| key_files.swap_remove(index).pair);

            // The parent's DS may refer to a KSK that signs the DNSKEY set, so its private key is required.
            let is_active_ksk =
                keys::is_secure_entry_point(dnskey) && is_signed_by(apex_data, tag, Rtype::DNSKEY);
            if is_active_ksk && pair.is_none() {
                let message = format!("`{zone}` is signed, and the private key of its KSK {tag} is missing");
                return Err(failed_precondition(message).hint(
                    "pass the old primary's key files with `--key-file`; \
                     `--unsigned` is safe only once the parent zone has no DS",
                ));
            }
            foreign_keys.push(ForeignKey {
                dnskey: dnskey.clone(),
                pair,
                is_inactive: !is_signed_by(apex_data, tag, Rtype::SOA),
            });
        }

        let mut stored = StoredZone::empty(now_s);
        stored
            .import(zone, &foreign_keys, self.sealer()?, now_s)
            .map_err(import_error)?;
        let params = rdatas(apex_data, Rtype::NSEC3PARAM)
            .iter()
            .find_map(|rdata| nsec3::Params::read(rdata));
        let denial = params.map_or(Denial::Nsec, Denial::Nsec3);
        check_denial(zone, &denial)?;
        stored.set_denial(&denial);
        Ok(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT_APEX: bool = true;
    const BELOW_APEX: bool = false;

    #[test]
    fn a_promotion_drops_key_records_only_at_the_apex() {
        for rtype in [
            Rtype::DNSKEY,
            Rtype::CDS,
            Rtype::CDNSKEY,
            ZONEMD,
            BIND_SIGNING_STATE,
        ] {
            let drops_at_apex = is_generated(rtype, AT_APEX);
            let drops_below_apex = is_generated(rtype, BELOW_APEX);
            assert!(drops_at_apex, "{}", rtype.0);
            assert!(!drops_below_apex, "{}", rtype.0);
        }
        assert!(is_generated(Rtype::RRSIG, BELOW_APEX));
        assert!(!is_generated(Rtype::NS, AT_APEX));
    }
}

//! Exports a zone's keys as BIND key files, which Knot and PowerDNS can also import.

use flashdns_client::dnssec::ExportedKey;
use flashdns_core::{
    DnsName, Rtype,
    dnssec::{
        keys,
        roll::{Key, Keys, Phase, Role},
    },
    text,
};
use hearth_seal::Sealer;
use time::{OffsetDateTime, macros::format_description};

use super::{DnssecError, StoredZone};

/// Returns BIND's timing metadata, such as `Activate: 20260101000000`, which makes another signer treat the
/// key as FlashDNS does. Only the start of the key's current phase is known, so every past event gets that
/// time.
fn timing_metadata(state: &Keys, key: &Key) -> Option<String> {
    let since_s: i64 = key.since_s.try_into().ok()?;
    let since = OffsetDateTime::from_unix_timestamp(since_s).ok()?;
    let timestamp = since
        .format(format_description!("[year][month][day][hour][minute][second]"))
        .ok()?;

    let is_published = state.is_published(key);
    let signs = state.is_data_signer(key) || (is_published && key.role == Role::Ksk);
    let is_retired = !signs && key.phase == Phase::Retired;
    let events = [
        ("Created", true),
        ("Publish", is_published),
        ("Activate", signs || is_retired),
        ("Inactive", is_retired),
    ];
    let past_events = events.iter().filter(|(_, is_past)| *is_past);
    let lines = past_events.map(|(event, _)| format!("{event}: {timestamp}\n"));
    Some(lines.collect())
}

impl StoredZone {
    pub fn export(&self, zone: &DnsName, sealer: &Sealer) -> Result<Vec<ExportedKey>, DnssecError> {
        let state = self.keys();
        let mut exported_keys = Vec::new();
        for (stored, key) in self.keys.iter().zip(&state.keys) {
            let dnskey = stored.dnskey()?;
            let mut exported = ExportedKey::default();
            exported.tag = key.tag;
            exported.algorithm = keys::algorithm(&dnskey);
            exported.dnskey = format!(
                "{zone} IN DNSKEY {}\n",
                text::format_rdata(Rtype::DNSKEY, &dnskey)
            );
            if stored.has_private_key() {
                let pair = stored.unseal(zone, sealer)?;
                let secret = pair.to_key_file().ok_or(DnssecError::Key(key.tag))?;
                let timing = timing_metadata(&state, key).ok_or(DnssecError::Key(key.tag))?;
                exported.private_key = Some(secret + &timing);
            }
            exported_keys.push(exported);
        }
        Ok(exported_keys)
    }
}

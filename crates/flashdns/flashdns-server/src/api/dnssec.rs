//! DNSSEC operations of the API: sign and unsign a zone, show, import, export and roll its keys, and confirm
//! the parent's DS.
//!
//! *Built-in* zones exist by configuration, whereas projects create *primary* zones. A primary zone's keys
//! are stored in its head (the entry with the zone's settings), and a built-in zone's in a separate entry.
//! A project's built-in zone, `PROJECT.DOMAIN`, has no keys: it is signed as part of the cluster's domain.
//!
//! A [`StoredZone`] is a zone's key set with its signing parameters, not its records.

use chainfire_client::Update;
use flashdns_client::{
    dnssec::{
        Algorithm, AlgorithmRollover, Denial, DenialMode, DnssecStatus, ExportedKeys, ImportKeys,
        ImportedKey, RolloverStage,
    },
    types::{KeyPhase, KeyRole, SigningKey},
};
use flashdns_core::{
    DnsName, Rtype,
    dnssec::{
        self as signing,
        algorithm::Stage,
        keys, nsec3,
        roll::{Key, Phase, Role, RollError, Step},
    },
    limits::MAX_NAME,
    text,
};
use flashdns_nameserver::store::{
    dnssec::{
        self, DnssecError, StoredZone,
        import::{ForeignKey, ImportError, MAX_KEYS},
        pair::KeyFile,
    },
    primary::Head,
    record,
};
use hearth_seal::Sealer;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{DNS_KEYS_AUDIENCE, OpContext};

use super::{
    app::{App, contended, invalid, store_error},
    primary::NameGuard,
    zone_ref::ZoneRef,
};

const SIGN: &str = "dns.zone.sign";

/// Computes a zone's new key set from its current one. `None` means that the zone is not signed.
type KeySetEdit<'a> = &'a (dyn Fn(Option<StoredZone>) -> Result<Option<StoredZone>, ApiError> + Sync);

pub(super) fn import_error(error: ImportError) -> ApiError {
    match error {
        ImportError::Dnssec(error) => key_set_error(error),
        other => invalid(format!("cannot import the keys: {other}")),
    }
}

/// Parses DNSKEY RDATA from a full record, from a `.key` file with comments, or from the bare RDATA.
fn read_dnskey(zone: &DnsName, text: &str) -> Result<Box<[u8]>, ApiError> {
    let lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']);
    let uncommented = lines.filter_map(|line| line.split(';').next());
    let words: Vec<&str> = uncommented
        .flat_map(str::split_whitespace)
        .filter(|word| !matches!(*word, "(" | ")"))
        .collect();
    let type_index = words.iter().position(|word| word.eq_ignore_ascii_case("DNSKEY"));
    // A full record may start with an absolute owner name, which must be the zone's.
    if type_index.is_some()
        && let Some(owner) = words.first()
        && owner.ends_with('.')
        && owner.parse::<DnsName>().ok().as_ref() != Some(zone)
    {
        return Err(invalid(format!(
            "the key belongs to the zone `{owner}`, not to `{zone}`"
        )));
    }
    let rdata_start = type_index.map_or(0, |index| index + 1);
    let data = words[rdata_start..].join(" ");
    // Drop the parser's message. It quotes the text, which may be a private key put into the wrong field.
    text::parse_rdata(Rtype::DNSKEY, &data).map_err(|_| invalid("`dnskey` is not a DNSKEY record"))
}

/// Parses a key from another server, given as a DNSKEY record, a private key file, or both.
pub(super) fn read_key(zone: &DnsName, key: &ImportedKey, now_s: u64) -> Result<ForeignKey, ApiError> {
    let supplied = match key.dnskey.as_deref() {
        Some(text) => Some(read_dnskey(zone, text)?),
        None => None,
    };
    let read_private_key = |text| {
        KeyFile::read(text, supplied.as_deref().map(keys::algorithm), now_s)
            .map_err(|error| invalid(format!("cannot read the private key: {error}")))
    };
    let file = key.private_key.as_deref().map(read_private_key).transpose()?;

    // Without an explicit role, the DNSKEY's SEP flag decides.
    let is_ksk = match key.role {
        Some(role) => Some(role == KeyRole::Ksk),
        None => supplied.as_deref().map(keys::is_secure_entry_point),
    };
    let is_ksk = is_ksk.ok_or_else(|| {
        invalid("a key needs `dnskey` or `role`")
            .hint("keep the `.key` file beside the `.private` file, or name the role")
    })?;

    // The supplied DNSKEY must equal the one that the private key and the role imply.
    let derived = file
        .as_ref()
        .map(|file| keys::dnskey_with_algorithm(is_ksk, file.pair.algorithm(), &file.pair.public()));
    let dnskey = match (supplied, derived) {
        (Some(supplied), Some(derived)) if supplied != derived => {
            let tag = keys::tag(&supplied);
            return Err(invalid(format!(
                "the private key or the role does not match the DNSKEY with the tag {tag}"
            )));
        }
        (Some(dnskey), _) | (None, Some(dnskey)) => dnskey,
        (None, None) => return Err(invalid("a key needs `private_key` or `dnskey`")),
    };
    Ok(ForeignKey {
        dnskey,
        is_inactive: file.as_ref().is_some_and(|file| file.is_inactive),
        pair: file.map(|file| file.pair),
    })
}

fn read_denial(denial: &Denial) -> Result<signing::Denial, ApiError> {
    match denial.mode {
        DenialMode::Nsec3 => {
            // Zone files write an empty salt as `-`.
            let salt_hex = if denial.salt == "-" { "" } else { &denial.salt };
            let salt = record::unhex(salt_hex);
            let params = salt.and_then(|salt| nsec3::Params::new(denial.iterations, &salt));
            params.map(signing::Denial::Nsec3).ok_or_else(|| {
                let max_iterations = nsec3::MAX_ITERATIONS;
                invalid(format!(
                    "NSEC3 takes at most {max_iterations} iterations, and a salt of up to 255 bytes in hexadecimal"
                ))
            })
        }
        _ if denial.iterations > 0 || !denial.salt.is_empty() => {
            Err(invalid("`iterations` and `salt` apply only to NSEC3"))
        }
        DenialMode::Nsec => Ok(signing::Denial::Nsec),
        _ => Ok(signing::Denial::Compact),
    }
}

pub(super) fn check_denial(zone: &DnsName, denial: &signing::Denial) -> Result<(), ApiError> {
    // A hashed owner name adds a label of 32 bytes and its length byte.
    const HASH_LABEL_BYTES: usize = 33;
    if matches!(denial, signing::Denial::Nsec3(_)) && zone.wire().len() + HASH_LABEL_BYTES > MAX_NAME {
        return Err(invalid("the zone's name is too long for NSEC3"));
    }
    Ok(())
}

fn denial_view(denial: &signing::Denial) -> Denial {
    match denial {
        signing::Denial::Compact => Denial::new(DenialMode::Compact),
        signing::Denial::Nsec => Denial::new(DenialMode::Nsec),
        signing::Denial::Nsec3(params) => {
            let mut view = Denial::new(DenialMode::Nsec3);
            view.iterations = params.iterations();
            view.salt = record::hex(params.salt());
            view
        }
    }
}

fn key_set_error(error: DnssecError) -> ApiError {
    match error {
        DnssecError::NoSealKey => no_seal_key(),
        other => ApiError::internal("reading the zone's keys", other),
    }
}

fn no_seal_key() -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        "DNSSEC is unavailable: no seal key is configured",
    )
    .hint("set `seal_key_file` in the `[flashdns]` table of every FlashDNS server")
}

fn rollover_error(error: RollError) -> ApiError {
    let api_error = ApiError::new(ErrorKind::FailedPrecondition, error.to_string());
    api_error.hint("check the state of the zone's keys with `hearth dns keys ZONE`")
}

fn not_signed(zone: &DnsName) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("the zone `{zone}` is not signed"))
        .hint("sign it with `hearth dns sign ZONE`")
}

/// Returns the validated key set, or an error if the zone is not signed.
fn require_signed(zone: &DnsName, current: Option<StoredZone>) -> Result<StoredZone, ApiError> {
    current
        .ok_or_else(|| not_signed(zone))?
        .validated()
        .map_err(key_set_error)
}

impl App {
    /// Looks up a zone, and checks that the caller may perform `action` in it and that it can be signed.
    fn open_signable_zone(
        &self,
        ctx: &OpContext,
        action: &'static str,
        zone: &str,
    ) -> Result<ZoneRef, ApiError> {
        let zone = self.open_zone(ctx, action, zone)?;
        if !zone.is_project() {
            return Ok(zone);
        }
        Err(invalid(format!(
            "`{}` is part of the zone `{}`",
            zone.name(),
            self.zones.domain
        ))
        .hint("sign that zone instead; its signatures cover the project zones"))
    }

    pub(super) fn sealer(&self) -> Result<&Sealer, ApiError> {
        self.sealer.as_deref().ok_or_else(no_seal_key)
    }

    fn dnssec_status(&self, zone: &ZoneRef, stored: &StoredZone) -> Result<DnssecStatus, ApiError> {
        let primaries = self.primaries.load();
        // `zone` was opened before the caller's change, so read the chain setting from the latest loaded
        // version.
        let latest = zone.primary().and_then(|zone| primaries.by_id.get(&zone.id));
        let zone = zone.name();
        let key_set = stored.keys();

        // List every key, and the DS records that the parent zone should have.
        let ds_tags = key_set.requested_ds_tags().unwrap_or_default();
        let mut keys = Vec::with_capacity(key_set.keys.len());
        let mut ds_records = Vec::new();
        for key in &key_set.keys {
            let (dnskey, ds) = stored.dnskey_and_ds(zone, key.tag).map_err(key_set_error)?;
            let ds = text::format_rdata(Rtype::DS, &ds);
            if ds_tags.contains(&key.tag) {
                ds_records.push(format!("{zone} IN DS {ds}"));
            }
            let is_awaiting_ready = key.role == Role::Ksk && key.phase == Phase::Published;
            keys.push(SigningKey {
                tag: key.tag,
                role: role_view(key),
                phase: phase_view(key),
                since_s: key.since_s,
                ready_s: is_awaiting_ready.then(|| key_set.ready_s(key, &self.timing)),
                dnskey: text::format_rdata(Rtype::DNSKEY, &dnskey),
                ds: (key.role == Role::Ksk).then_some(ds),
            });
        }

        let mut status = DnssecStatus::default();
        status.zone = zone.to_string();
        status.keys = keys;
        status.ds = ds_records;
        status.leaving = key_set.unsigning.is_some();
        status.denial = denial_view(&stored.denial().map_err(key_set_error)?);
        let serves_chain = latest.is_some_and(|zone| zone.head.serves_chain());
        status.denial.chain = serves_chain && status.denial.mode != DenialMode::Compact;
        if let Some(rollover) = key_set.algorithm
            && let Some(algorithm) = Algorithm::from_number(stored.algorithm())
        {
            let mut view = AlgorithmRollover::default();
            view.algorithm = algorithm;
            view.ready_s = key_set.next_stage(&self.timing).map(|(_, due_s)| due_s);
            view.stage = match rollover.stage {
                Stage::NewSignatures => RolloverStage::NewSignatures,
                Stage::NewKeys => RolloverStage::NewKeys,
                Stage::OldSignatures => RolloverStage::OldSignatures,
            };
            status.algorithm_rollover = Some(view);
        }
        Ok(status)
    }

    pub(super) async fn signed_zone(&self, ctx: &OpContext, zone: &str) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, "dns.zone.get", zone)?;
        self.dnssec_status(&zone, &self.read_keys(&zone).await?)
    }

    pub(super) async fn export_keys(&self, ctx: &OpContext, zone: &str) -> Result<ExportedKeys, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        // An exported private key outlives the caller's token. The export therefore needs the same kind of
        // token as the creation of a long-lived credential.
        if !ctx.actor().can_create_credentials() {
            return Err(ApiError::new(
                ErrorKind::Unauthenticated,
                "an ordinary access token cannot export private keys",
            )
            .reason(hearth_types::ErrorReason::CredentialsTokenRequired)
            .hint(format!(
                "use `hearth dns export-keys`, an API key, or a token for the audience `{DNS_KEYS_AUDIENCE}`"
            )));
        }
        let mut exported = ExportedKeys::default();
        exported.zone = zone.name().to_string();
        exported.keys = self
            .read_keys(&zone)
            .await?
            .export(zone.name(), self.sealer()?)
            .map_err(key_set_error)?;
        Ok(exported)
    }

    /// Returns the zone's current key set, or an error if the zone is not signed.
    async fn read_keys(&self, zone: &ZoneRef) -> Result<StoredZone, ApiError> {
        let current = match zone.primary() {
            Some(primary) => self.latest(primary).await?.head.dnssec.clone(),
            None => {
                let current = dnssec::table(&self.store).get(&zone.id()).await?;
                if let Some(current) = &current {
                    // Keys also change through automatic rollovers. Wait until this server serves the state
                    // that is returned, because the caller may query DNS for it at once.
                    self.wait_until_served(current.revision).await;
                }
                current.map(|current| current.value)
            }
        };
        require_signed(zone.name(), current)
    }

    pub(super) async fn sign_zone(&self, ctx: &OpContext, zone: &str) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let stored =
            StoredZone::new(zone.name(), self.sealer()?, self.clock.now_s()).map_err(key_set_error)?;
        let create = |current| match current {
            None => Ok(Some(stored.clone())),
            Some(_) => Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the zone `{}` is already signed", zone.name()),
            )),
        };
        self.store_keys(ctx, &zone, "zone signed", &create).await?;
        self.dnssec_status(&zone, &stored)
    }

    pub(crate) async fn import_keys(
        &self,
        ctx: &OpContext,
        zone: &str,
        import: ImportKeys,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        if !(1..=MAX_KEYS).contains(&import.keys.len()) {
            return Err(invalid(format!("an import needs 1 to {MAX_KEYS} keys")));
        }
        let name = zone.name();
        let sealer = self.sealer()?;
        let now_s = self.clock.now_s();
        let keys = import.keys.iter().map(|key| read_key(name, key, now_s));
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        let add = |current: Option<StoredZone>| {
            let mut stored = current.unwrap_or_else(|| {
                // The zone is migrating from a server that answers NXDOMAIN for missing names. NSEC keeps
                // that behaviour, whereas the default, compact denial, would not.
                let mut stored = StoredZone::empty(now_s);
                stored.set_denial(&signing::Denial::Nsec);
                stored
            });
            stored.import(name, &keys, sealer, now_s).map_err(import_error)?;
            Ok(Some(stored))
        };
        let stored = self.store_keys(ctx, &zone, "keys imported", &add).await?;
        self.dnssec_status(&zone, &require_signed(name, stored)?)
    }

    /// Chooses how the zone proves that a name does not exist. With `denial.chain`, negative answers use the
    /// precomputed NSEC or NSEC3 chain instead of a proof that is signed for each query.
    pub(crate) async fn set_denial(
        &self,
        ctx: &OpContext,
        zone: &str,
        denial: Denial,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        if denial.chain && denial.mode == DenialMode::Compact {
            return Err(invalid("`chain` applies only to NSEC and NSEC3"));
        }
        if denial.chain && zone.primary().is_none() {
            return Err(invalid(
                "`chain` applies only to primary zones: that of a built-in zone would list every project's names",
            ));
        }
        let serves_chain = denial.chain;
        let denial = read_denial(&denial)?;
        check_denial(zone.name(), &denial)?;
        let change = |current| {
            let mut stored = require_signed(zone.name(), current)?;
            stored.set_denial(&denial);
            Ok(Some(stored))
        };
        let stored = self
            .store_keys_and_chain(ctx, &zone, "denial changed", &change, Some(serves_chain))
            .await?;
        self.dnssec_status(&zone, &require_signed(zone.name(), stored)?)
    }

    /// Starts a rollover to another signing algorithm, or cancels a rollover that is under way.
    pub(super) async fn set_algorithm(
        &self,
        ctx: &OpContext,
        zone: &str,
        algorithm: Algorithm,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let before = self.read_keys(&zone).await?;
        let number = algorithm.number();
        let now_s = self.clock.now_s();
        if before.algorithm() == number {
            return self.dnssec_status(&zone, &before);
        }

        // The zone has keys of this algorithm although it is not the newest one, so a rollover away from it
        // is under way. The request cancels that rollover.
        if before.has_algorithm(number) {
            let cancel = |stored: &mut StoredZone| {
                let mut keys = stored.keys();
                keys.cancel_algorithm().map_err(rollover_error)?;
                stored.set_keys(&keys);
                Ok(())
            };
            return self
                .change_keys(ctx, &zone, "algorithm rollover cancelled", &cancel)
                .await;
        }

        // Generate the new keys on a copy of the key set, and then store the copy.
        before.keys().may_roll_algorithm().map_err(rollover_error)?;
        let app = self.clone();
        let name = zone.name().clone();
        let mut after = before.clone();
        // This runs on a blocking thread, because an RSA key takes up to a second to generate.
        let add_new_keys = move || {
            let mut keys = after.keys();
            let mut add = |role| {
                after
                    .generate_key_with(&name, role, number, app.sealer()?)
                    .map_err(key_set_error)
            };
            let ksk_tag = add(Role::Ksk)?;
            let zsk_tag = add(Role::Zsk)?;
            keys.roll_algorithm(ksk_tag, zsk_tag, now_s)
                .map_err(rollover_error)?;
            after.set_keys(&keys);
            Ok::<_, ApiError>(after)
        };
        let after = self.run_blocking(add_new_keys).await??;
        self.change_keys(ctx, &zone, "algorithm rollover started", &|stored| {
            // `after` is based on `before`, so storing it would overwrite any concurrent change.
            if *stored != before {
                return Err(contended(zone.name()));
            }
            *stored = after.clone();
            Ok(())
        })
        .await
    }

    /// Starts the orderly removal of DNSSEC or, with `force`, deletes the keys at once.
    pub(super) async fn unsign_zone(&self, ctx: &OpContext, zone: &str, force: bool) -> Result<(), ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        if force {
            return self.delete_signing_keys(ctx, &zone).await;
        }
        let start_unsigning = |stored: &mut StoredZone| {
            let mut keys = stored.keys();
            keys.start_unsigning().map_err(rollover_error)?;
            stored.set_keys(&keys);
            Ok(())
        };
        self.change_keys(ctx, &zone, "unsigning started", &start_unsigning)
            .await?;
        Ok(())
    }

    async fn delete_signing_keys(&self, ctx: &OpContext, zone: &ZoneRef) -> Result<(), ApiError> {
        if zone.primary().is_some() {
            let remove = |current: Option<_>| match current {
                Some(_) => Ok(None),
                None => Err(not_signed(zone.name())),
            };
            self.store_keys(ctx, zone, "zone unsigned", &remove).await?;
            return Ok(());
        }
        // Delete a built-in zone's entry without reading it, so that an unreadable one can be removed.
        let zone = zone.name();
        let response = self.store.delete(dnssec::key(zone)).await.map_err(store_error)?;
        if response.deleted == 0 {
            return Err(not_signed(zone));
        }
        tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "zone unsigned");
        self.wait_until_served(response.revision).await;
        Ok(())
    }

    pub(super) async fn roll_key(
        &self,
        ctx: &OpContext,
        zone: &str,
        role: KeyRole,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let role = match role {
            KeyRole::Ksk => Role::Ksk,
            KeyRole::Zsk => Role::Zsk,
        };
        let sealer = self.sealer()?;
        let now_s = self.clock.now_s();
        self.change_keys(ctx, &zone, "rollover started", &|stored| {
            let mut keys = stored.keys();
            keys.may_roll(role).map_err(rollover_error)?;
            let new_tag = stored
                .generate_key(zone.name(), role, sealer)
                .map_err(key_set_error)?;
            keys.apply(Step::Make(role), Some(new_tag), now_s);
            stored.set_keys(&keys);
            Ok(())
        })
        .await
    }

    /// Records that the parent zone has the DS of the key `tag`, or no DS if `tag` is `None`.
    pub(super) async fn note_ds(
        &self,
        ctx: &OpContext,
        zone: &str,
        tag: Option<u16>,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let now_s = self.clock.now_s();
        self.change_keys(ctx, &zone, "DS confirmed", &|stored| {
            let mut keys = stored.keys();
            let result = match tag {
                Some(tag) => keys.ds_seen(tag, now_s, &self.timing),
                None => keys.ds_removed(now_s),
            };
            result.map_err(rollover_error)?;
            stored.set_keys(&keys);
            Ok(())
        })
        .await
    }

    /// Changes the keys of a signed zone.
    async fn change_keys(
        &self,
        ctx: &OpContext,
        zone: &ZoneRef,
        description: &'static str,
        edit: &(dyn Fn(&mut StoredZone) -> Result<(), ApiError> + Sync),
    ) -> Result<DnssecStatus, ApiError> {
        let change = |current| {
            let mut stored = require_signed(zone.name(), current)?;
            edit(&mut stored)?;
            Ok(Some(stored))
        };
        let stored = self.store_keys(ctx, zone, description, &change).await?;
        self.dnssec_status(zone, &require_signed(zone.name(), stored)?)
    }

    /// Replaces a zone's keys by compare-and-swap, and returns the new keys.
    async fn store_keys(
        &self,
        ctx: &OpContext,
        zone: &ZoneRef,
        description: &'static str,
        edit: KeySetEdit<'_>,
    ) -> Result<Option<StoredZone>, ApiError> {
        self.store_keys_and_chain(ctx, zone, description, edit, None)
            .await
    }

    /// Like [`Self::store_keys`], but `serves_chain` also sets whether a primary zone answers queries with
    /// its NSEC or NSEC3 chain. `None` keeps the setting, which is off for a newly signed zone.
    async fn store_keys_and_chain(
        &self,
        ctx: &OpContext,
        zone: &ZoneRef,
        description: &'static str,
        edit: KeySetEdit<'_>,
        serves_chain: Option<bool>,
    ) -> Result<Option<StoredZone>, ApiError> {
        let stored = if let Some(primary) = zone.primary() {
            let change = |head: &mut Head| {
                let served_chain_before = head.serves_chain() && head.dnssec.is_some();
                head.set_chain(serves_chain.unwrap_or(served_chain_before));
                head.dnssec = edit(head.dnssec.take())?;
                let changes_served_data = true;
                Ok(changes_served_data)
            };
            let updated = self.change_head(primary, NameGuard::Skip, &change).await?;
            updated.head.dnssec.clone()
        } else {
            let change = |current| {
                let stored = edit(current)?;
                let update = match &stored {
                    Some(keys) => Update::Put(keys.clone()),
                    None => Update::Delete,
                };
                Ok::<_, ApiError>((update, stored))
            };
            let (stored, revision) = dnssec::table(&self.store).update(&zone.id(), change).await?;
            self.wait_until_served(revision).await;
            stored
        };
        tracing::info!(
            actor = ctx.actor().name(),
            request = ctx.request_id(),
            zone = zone.id(),
            what = description,
            "DNSSEC keys changed"
        );
        Ok(stored)
    }
}

fn role_view(key: &Key) -> KeyRole {
    match key.role {
        Role::Ksk => KeyRole::Ksk,
        Role::Zsk => KeyRole::Zsk,
    }
}

fn phase_view(key: &Key) -> KeyPhase {
    match key.phase {
        Phase::Published => KeyPhase::Published,
        Phase::Ready => KeyPhase::Ready,
        Phase::Active => KeyPhase::Active,
        Phase::Retired => KeyPhase::Retired,
    }
}

//! DNSSEC operations of the API: sign and unsign a zone, show, import, export and roll its keys, and confirm
//! the parent's DS.
//!
//! *Built-in* zones exist by configuration, whereas projects create *primary* zones. A primary zone's keys
//! are stored in its head (the entry with the zone's settings), and a built-in zone's in a separate entry.
//! A project's built-in zone, `PROJECT.DOMAIN`, has no keys: it is signed as part of the cluster's domain.
//!
//! A [`KeySet`] is a zone's keys with its signing parameters. Its method `keys` returns a copy of the keys'
//! rollover state (roles, phases and times), and `set_keys` writes that state back.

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
        roll::{Key, Keys, Phase, Role, RollError, Step},
    },
    limits::MAX_NAME,
    text,
};
use flashdns_nameserver::store::{
    dnssec::{
        self, DnssecError, StoredZone as KeySet,
        import::{ForeignKey, ImportError, MAX_KEYS},
        pair::{KeyFile, KeyFileError},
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

pub(super) const SIGN: &str = "dns.zone.sign";

/// Computes a zone's new key set from its current one. `None` means that the zone is not signed.
type KeySetEdit<'a> = &'a (dyn Fn(Option<KeySet>) -> Result<Option<KeySet>, ApiError> + Sync);

/// What a change of the key set does to the setting that makes a primary zone answer queries with its
/// precomputed NSEC or NSEC3 chain.
#[derive(Clone, Copy)]
enum ChainSetting {
    /// Keeps the setting. It is on for a newly signed zone.
    Keep,
    Set {
        serves_chain: bool,
    },
}

/// The keys to generate for a newly signed zone, or for a new algorithm.
#[derive(Clone, Copy, Default)]
pub(super) struct NewKeys {
    pub(super) algorithm: Algorithm,
    /// Whether one combined signing key takes the place of a KSK and a ZSK.
    pub(super) is_combined: bool,
}

impl NewKeys {
    /// Adds the keys to `key_set`. Returns the tags of the KSK and the ZSK, which are equal for a combined key.
    /// Call this on a blocking thread, because an RSA key takes up to a second to generate.
    fn generate(self, key_set: &mut KeySet, zone: &DnsName, sealer: &Sealer) -> Result<(u16, u16), ApiError> {
        let mut add = |role| {
            key_set
                .generate_key_with(zone, role, self.algorithm.number(), sealer)
                .map_err(key_set_error)
        };
        let ksk_tag = add(Role::Ksk)?;
        let zsk_tag = if self.is_combined {
            ksk_tag
        } else {
            add(Role::Zsk)?
        };
        Ok((ksk_tag, zsk_tag))
    }
}

pub(super) fn import_error(error: ImportError) -> ApiError {
    match error {
        ImportError::Dnssec(error) => key_set_error(error),
        ImportError::NoKsk => invalid(format!("cannot import the keys: {error}")).hint(
            "a KSK has the flags 257; if the parent's DS refers to a key with the flags 256, roll over to a KSK on the old server first",
        ),
        other => invalid(format!("cannot import the keys: {other}")),
    }
}

/// Parses DNSKEY RDATA from a full record, from a `.key` file with comments, or from the bare RDATA.
fn parse_dnskey(zone: &DnsName, text: &str) -> Result<Box<[u8]>, ApiError> {
    const BYTE_ORDER_MARK: char = '\u{feff}';
    let lines = text.trim_start_matches(BYTE_ORDER_MARK).split(['\r', '\n']);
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
pub(super) fn parse_imported_key(
    zone: &DnsName,
    key: &ImportedKey,
    now_s: u64,
) -> Result<ForeignKey, ApiError> {
    let supplied_dnskey = match key.dnskey.as_deref() {
        Some(text) => Some(parse_dnskey(zone, text)?),
        None => None,
    };
    let algorithm = supplied_dnskey.as_deref().map(keys::algorithm);
    let is_known_zsk = supplied_dnskey
        .as_deref()
        .is_some_and(|dnskey| !keys::is_secure_entry_point(dnskey));
    let private_key_file = match key
        .private_key
        .as_deref()
        .map(|text| KeyFile::read(text, algorithm, now_s))
    {
        None => None,
        Some(Ok(file)) => Some(file),
        // Resolvers may have cached this key's signatures, so it is published. The KSK signs in its place.
        Some(Err(KeyFileError::ShortRsa)) if is_known_zsk => None,
        Some(Err(error @ (KeyFileError::ShortRsa | KeyFileError::Algorithm(_)))) => {
            return Err(invalid(format!("cannot read the private key: {error}"))
                .hint("roll the zone over to a supported key on the old server first"));
        }
        Some(Err(error)) => return Err(invalid(format!("cannot read the private key: {error}"))),
    };

    // Without an explicit role, the DNSKEY's SEP flag decides.
    let is_ksk = if let Some(role) = key.role {
        role == KeyRole::Ksk
    } else if let Some(dnskey) = &supplied_dnskey {
        keys::is_secure_entry_point(dnskey)
    } else {
        return Err(invalid("a key needs `dnskey` or `role`")
            .hint("keep the `.key` file beside the `.private` file, or name the role"));
    };

    // Without a private key, only the supplied DNSKEY is imported.
    let Some(file) = private_key_file else {
        let dnskey = supplied_dnskey.ok_or_else(|| invalid("a key needs `private_key` or `dnskey`"))?;
        return Ok(ForeignKey {
            dnskey,
            is_inactive: false,
            pair: None,
        });
    };

    // The private key and the role imply a DNSKEY, which must equal the supplied one.
    let dnskey = keys::dnskey_with_algorithm(is_ksk, file.pair.algorithm(), &file.pair.public());
    if let Some(supplied_dnskey) = supplied_dnskey
        && supplied_dnskey != dnskey
    {
        let tag = keys::tag(&supplied_dnskey);
        return Err(invalid(format!(
            "the private key or the role does not match the DNSKEY with the tag {tag}"
        )));
    }
    Ok(ForeignKey {
        dnskey,
        is_inactive: file.is_inactive,
        pair: Some(file.pair),
    })
}

/// Parses the keys of one request.
pub(super) fn parse_imported_keys(
    zone: &DnsName,
    keys: &[ImportedKey],
    now_s: u64,
) -> Result<Vec<ForeignKey>, ApiError> {
    if !(1..=MAX_KEYS).contains(&keys.len()) {
        return Err(invalid(format!("an import needs 1 to {MAX_KEYS} keys")));
    }
    keys.iter()
        .map(|key| parse_imported_key(zone, key, now_s))
        .collect()
}

pub(super) fn parse_denial(denial: &Denial) -> Result<signing::Denial, ApiError> {
    if denial.chain && denial.mode == DenialMode::Compact {
        return Err(invalid("`chain` applies only to NSEC and NSEC3"));
    }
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

pub(super) fn key_set_error(error: DnssecError) -> ApiError {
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
fn require_signed(zone: &DnsName, current: Option<KeySet>) -> Result<KeySet, ApiError> {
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

    fn status_view(&self, zone: &ZoneRef, key_set: &KeySet) -> Result<DnssecStatus, ApiError> {
        let primaries = self.primaries.load();
        // `zone` may predate a change that the caller has just made, so take the zone's settings from its
        // latest loaded version.
        let latest_version = zone.primary().and_then(|zone| primaries.by_id.get(&zone.id));
        let zone = zone.name();
        let rollover_state = key_set.keys();

        // List every key, and the DS records that the parent zone should have.
        let ds_tags = rollover_state.requested_ds_tags().unwrap_or_default();
        let mut keys = Vec::with_capacity(rollover_state.keys.len());
        let mut ds_records = Vec::new();
        for key in &rollover_state.keys {
            let (dnskey, ds) = key_set.dnskey_and_ds(zone, key.tag).map_err(key_set_error)?;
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
                ready_s: is_awaiting_ready.then(|| rollover_state.ready_s(key, &self.timing)),
                dnskey: text::format_rdata(Rtype::DNSKEY, &dnskey),
                ds: (key.role == Role::Ksk).then_some(ds),
            });
        }

        let mut status = DnssecStatus::default();
        status.zone = zone.to_string();
        status.keys = keys;
        status.ds = ds_records;
        // The API calls a zone `leaving` while it is being unsigned.
        status.leaving = rollover_state.unsigning.is_some();
        status.denial = denial_view(&key_set.denial().map_err(key_set_error)?);
        let serves_chain = latest_version.is_some_and(|zone| zone.head.serves_chain());
        status.denial.chain = serves_chain && status.denial.mode != DenialMode::Compact;
        if let Some(rollover) = rollover_state.algorithm
            && let Some(algorithm) = Algorithm::from_number(key_set.algorithm())
        {
            let mut view = AlgorithmRollover::default();
            view.algorithm = algorithm;
            view.ready_s = rollover_state
                .next_algorithm_step(&self.timing)
                .map(|(_, due_s)| due_s);
            view.stage = match rollover.stage {
                Stage::NewSignatures => RolloverStage::NewSignatures,
                Stage::NewKeys => RolloverStage::NewKeys,
                Stage::OldSignatures => RolloverStage::OldSignatures,
            };
            status.algorithm_rollover = Some(view);
        }
        Ok(status)
    }

    pub(super) async fn get_dnssec_status(
        &self,
        ctx: &OpContext,
        zone: &str,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, "dns.zone.get", zone)?;
        self.status_view(&zone, &self.load_key_set(&zone).await?)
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
            .load_key_set(&zone)
            .await?
            .export(zone.name(), self.sealer()?)
            .map_err(key_set_error)?;
        Ok(exported)
    }

    /// Returns the zone's current key set, or an error if the zone is not signed.
    async fn load_key_set(&self, zone: &ZoneRef) -> Result<KeySet, ApiError> {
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
        self.sign_zone_with(ctx, zone, NewKeys::default()).await
    }

    pub(super) async fn sign_zone_with(
        &self,
        ctx: &OpContext,
        zone: &str,
        new_keys: NewKeys,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let app = self.clone();
        let name = zone.name().clone();
        let create_key_set = move || {
            let now_s = app.clock.now_s();
            let mut key_set = KeySet::empty(now_s);
            let (ksk_tag, zsk_tag) = new_keys.generate(&mut key_set, &name, app.sealer()?)?;
            let rollover_state = if new_keys.is_combined {
                Keys::initial_combined(ksk_tag, now_s)
            } else {
                Keys::initial(ksk_tag, zsk_tag, now_s)
            };
            key_set.set_keys(&rollover_state);
            Ok::<_, ApiError>(key_set)
        };
        let mut key_set = self.run_blocking(create_key_set).await??;
        // A built-in zone cannot serve its chain, and compact denial needs the fewest signatures.
        if zone.primary().is_some() {
            key_set.set_denial(&signing::Denial::Nsec);
        }
        let create = |current| match current {
            None => Ok(Some(key_set.clone())),
            Some(_) => Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the zone `{}` is already signed", zone.name()),
            )),
        };
        self.replace_key_set(ctx, &zone, "zone signed", &create).await?;
        self.status_view(&zone, &key_set)
    }

    pub(crate) async fn import_keys(
        &self,
        ctx: &OpContext,
        zone: &str,
        import: ImportKeys,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let name = zone.name();
        let now_s = self.clock.now_s();
        let keys = parse_imported_keys(name, &import.keys, now_s)?;
        let sealer = self.sealer()?;
        let add = |current: Option<KeySet>| {
            let mut key_set = current.unwrap_or_else(|| {
                // The zone is migrating from a server that answers NXDOMAIN for missing names. NSEC keeps
                // that behaviour, whereas compact denial would not.
                let mut key_set = KeySet::empty(now_s);
                key_set.set_denial(&signing::Denial::Nsec);
                key_set
            });
            key_set.import(name, &keys, sealer, now_s).map_err(import_error)?;
            Ok(Some(key_set))
        };
        let key_set = self.replace_key_set(ctx, &zone, "keys imported", &add).await?;
        self.status_view(&zone, &require_signed(name, key_set)?)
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
        if denial.chain && zone.primary().is_none() {
            return Err(invalid(
                "`chain` applies only to primary zones: that of a built-in zone would list every project's names",
            ));
        }
        let chain = ChainSetting::Set {
            serves_chain: denial.chain,
        };
        let denial = parse_denial(&denial)?;
        check_denial(zone.name(), &denial)?;
        let change = |current| {
            let mut key_set = require_signed(zone.name(), current)?;
            key_set.set_denial(&denial);
            Ok(Some(key_set))
        };
        let key_set = self
            .replace_key_set_and_chain(ctx, &zone, "denial changed", &change, chain)
            .await?;
        self.status_view(&zone, &require_signed(zone.name(), key_set)?)
    }

    /// Starts a rollover to another signing algorithm, or cancels a rollover that is under way.
    pub(super) async fn set_algorithm(
        &self,
        ctx: &OpContext,
        zone: &str,
        algorithm: Algorithm,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let current = self.load_key_set(&zone).await?;
        let number = algorithm.number();
        if current.algorithm() == number {
            return self.status_view(&zone, &current);
        }

        // During a rollover, `current.algorithm()` is the new algorithm, and the zone still has keys of the
        // old one. A request for the old algorithm cancels the rollover.
        if current.has_algorithm(number) {
            let cancel = |key_set: &mut KeySet| {
                let mut rollover_state = key_set.keys();
                rollover_state.cancel_algorithm().map_err(rollover_error)?;
                key_set.set_keys(&rollover_state);
                Ok(())
            };
            return self
                .edit_existing_key_set(ctx, &zone, "algorithm rollover cancelled", &cancel)
                .await;
        }
        let new_keys = NewKeys {
            algorithm,
            is_combined: false,
        };
        self.start_algorithm_rollover(ctx, &zone, &current, new_keys)
            .await
    }

    /// Starts a rollover to an algorithm of which the zone has no key.
    pub(super) async fn roll_algorithm(
        &self,
        ctx: &OpContext,
        zone: &str,
        new_keys: NewKeys,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let current = self.load_key_set(&zone).await?;
        self.start_algorithm_rollover(ctx, &zone, &current, new_keys)
            .await
    }

    /// Generates the new keys on a copy of the key set `before`, and then stores that copy.
    async fn start_algorithm_rollover(
        &self,
        ctx: &OpContext,
        zone: &ZoneRef,
        before: &KeySet,
        new_keys: NewKeys,
    ) -> Result<DnssecStatus, ApiError> {
        before.keys().may_roll_algorithm().map_err(rollover_error)?;
        let app = self.clone();
        let name = zone.name().clone();
        let now_s = self.clock.now_s();
        let mut after = before.clone();
        let add_new_keys = move || {
            let mut rollover_state = after.keys();
            let (ksk_tag, zsk_tag) = new_keys.generate(&mut after, &name, app.sealer()?)?;
            rollover_state
                .roll_algorithm(ksk_tag, zsk_tag, now_s)
                .map_err(rollover_error)?;
            after.set_keys(&rollover_state);
            Ok::<_, ApiError>(after)
        };
        let after = self.run_blocking(add_new_keys).await??;
        self.edit_existing_key_set(ctx, zone, "algorithm rollover started", &|key_set| {
            // `after` is based on `before`, so storing it would overwrite any concurrent change.
            if *key_set != *before {
                return Err(contended(zone.name()));
            }
            *key_set = after.clone();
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
        let start_unsigning = |key_set: &mut KeySet| {
            let mut rollover_state = key_set.keys();
            rollover_state.start_unsigning().map_err(rollover_error)?;
            key_set.set_keys(&rollover_state);
            Ok(())
        };
        self.edit_existing_key_set(ctx, &zone, "unsigning started", &start_unsigning)
            .await?;
        Ok(())
    }

    async fn delete_signing_keys(&self, ctx: &OpContext, zone: &ZoneRef) -> Result<(), ApiError> {
        if zone.primary().is_some() {
            let remove = |current: Option<_>| match current {
                Some(_) => Ok(None),
                None => Err(not_signed(zone.name())),
            };
            self.replace_key_set(ctx, zone, "zone unsigned", &remove).await?;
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
        self.edit_existing_key_set(ctx, &zone, "rollover started", &|key_set| {
            let mut rollover_state = key_set.keys();
            rollover_state.may_roll(role).map_err(rollover_error)?;
            let new_tag = key_set
                .generate_key(zone.name(), role, sealer)
                .map_err(key_set_error)?;
            rollover_state.apply(Step::Make(role), Some(new_tag), now_s);
            key_set.set_keys(&rollover_state);
            Ok(())
        })
        .await
    }

    /// Deletes one key at once. Deleting the last KSK unsigns the zone.
    pub(super) async fn delete_signing_key(
        &self,
        ctx: &OpContext,
        zone: &str,
        tag: u16,
    ) -> Result<(), ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let now_s = self.clock.now_s();
        let delete = |current| {
            let mut key_set = require_signed(zone.name(), current)?;
            let Some(remaining) = key_set.keys().without_key(tag, now_s).map_err(rollover_error)? else {
                return Ok(None);
            };
            key_set.set_keys(&remaining);
            Ok(Some(key_set))
        };
        self.replace_key_set(ctx, &zone, "key deleted", &delete).await?;
        Ok(())
    }

    /// Records that the parent zone has the DS of the key `tag`, or no DS if `tag` is `None`.
    pub(super) async fn confirm_ds(
        &self,
        ctx: &OpContext,
        zone: &str,
        tag: Option<u16>,
    ) -> Result<DnssecStatus, ApiError> {
        let zone = self.open_signable_zone(ctx, SIGN, zone)?;
        let now_s = self.clock.now_s();
        self.edit_existing_key_set(ctx, &zone, "DS confirmed", &|key_set| {
            let mut rollover_state = key_set.keys();
            let result = match tag {
                Some(tag) => rollover_state.ds_seen(tag, now_s, &self.timing),
                None => rollover_state.ds_removed(now_s),
            };
            result.map_err(rollover_error)?;
            key_set.set_keys(&rollover_state);
            Ok(())
        })
        .await
    }

    /// Changes the keys of a signed zone.
    async fn edit_existing_key_set(
        &self,
        ctx: &OpContext,
        zone: &ZoneRef,
        description: &'static str,
        edit: &(dyn Fn(&mut KeySet) -> Result<(), ApiError> + Sync),
    ) -> Result<DnssecStatus, ApiError> {
        let change = |current| {
            let mut key_set = require_signed(zone.name(), current)?;
            edit(&mut key_set)?;
            Ok(Some(key_set))
        };
        let key_set = self.replace_key_set(ctx, zone, description, &change).await?;
        self.status_view(zone, &require_signed(zone.name(), key_set)?)
    }

    /// Replaces a zone's keys by compare-and-swap, and returns the new keys.
    async fn replace_key_set(
        &self,
        ctx: &OpContext,
        zone: &ZoneRef,
        description: &'static str,
        edit: KeySetEdit<'_>,
    ) -> Result<Option<KeySet>, ApiError> {
        self.replace_key_set_and_chain(ctx, zone, description, edit, ChainSetting::Keep)
            .await
    }

    /// Like [`Self::replace_key_set`], but also applies `chain` to a primary zone.
    async fn replace_key_set_and_chain(
        &self,
        ctx: &OpContext,
        zone: &ZoneRef,
        description: &'static str,
        edit: KeySetEdit<'_>,
        chain: ChainSetting,
    ) -> Result<Option<KeySet>, ApiError> {
        let key_set = if let Some(primary) = zone.primary() {
            let change = |head: &mut Head| {
                let serves_chain = match chain {
                    ChainSetting::Keep => head.serves_chain() || head.dnssec.is_none(),
                    ChainSetting::Set { serves_chain } => serves_chain,
                };
                head.dnssec = edit(head.dnssec.take())?;
                head.set_chain(serves_chain && head.dnssec.is_some());
                let changes_served_data = true;
                Ok(changes_served_data)
            };
            let updated = self.change_head(primary, NameGuard::Skip, &change).await?;
            self.wait_until_signed(&updated).await;
            updated.head.dnssec.clone()
        } else {
            let change = |current| {
                let key_set = edit(current)?;
                let update = match &key_set {
                    Some(keys) => Update::Put(keys.clone()),
                    None => Update::Delete,
                };
                Ok::<_, ApiError>((update, key_set))
            };
            let (key_set, revision) = dnssec::table(&self.store).update(&zone.id(), change).await?;
            self.wait_until_served(revision).await;
            key_set
        };
        tracing::info!(
            actor = ctx.actor().name(),
            request = ctx.request_id(),
            zone = zone.id(),
            what = description,
            "DNSSEC keys changed"
        );
        Ok(key_set)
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

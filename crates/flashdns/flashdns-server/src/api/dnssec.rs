//! Signed zones: sign, show, roll keys, note what the zone above has, unsign.
//!
//! Only zones that are ones on the wire are signed: the domain and the reverse zones. A project's is a part of the domain.

use chainfire_client::Update;
use flashdns_client::types::{KeyPhase, KeyRole, SignedZone, SigningKey};
use flashdns_core::{
    DnsName, Rtype,
    dnssec::roll::{Key, Phase, Role, RollError, Step},
    text,
};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;

use super::app::{App, invalid, store_error};
use crate::store::{
    dnssec::{self, DnssecError, StoredZone},
    seal::Sealer,
};

fn broken(error: DnssecError) -> ApiError {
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

fn refused(error: RollError) -> ApiError {
    let refused = ApiError::new(ErrorKind::FailedPrecondition, error.to_string());
    refused.hint("check the state of the zone's keys with `hearth dns keys ZONE`")
}

fn not_signed(zone: &DnsName) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("the zone `{zone}` is not signed"))
        .hint("sign it with `hearth dns sign ZONE`")
}

/// The keys of a zone that must be signed.
fn existing(zone: &DnsName, found: Option<StoredZone>) -> Result<StoredZone, ApiError> {
    found.ok_or_else(|| not_signed(zone))?.validated().map_err(broken)
}

impl App {
    /// The zone of that name, when it is one that can be signed and the caller may do `action` in it.
    fn signable(&self, ctx: &OpContext, action: &'static str, zone: &str) -> Result<DnsName, ApiError> {
        let zone = self.zone(ctx, action, zone)?;
        if self.zones.has_apex(&zone) {
            return Ok(zone);
        }
        Err(
            invalid(format!("`{zone}` is part of the zone `{}`", self.zones.domain))
                .hint("sign that zone instead; its signatures cover the project zones"),
        )
    }

    fn sealer(&self) -> Result<&Sealer, ApiError> {
        self.sealer.as_deref().ok_or_else(no_seal_key)
    }

    fn shown(&self, zone: &DnsName, stored: &StoredZone) -> Result<SignedZone, ApiError> {
        let state = stored.keys();
        let wanted = state.wanted().unwrap_or_default();
        let mut keys = Vec::with_capacity(state.keys.len());
        let mut records = Vec::new();
        for key in &state.keys {
            let (dnskey, ds) = stored.shown(zone, key.tag).map_err(broken)?;
            let ds = text::show_rdata(Rtype::DS, &ds);
            if wanted.contains(&key.tag) {
                records.push(format!("{zone} IN DS {ds}"));
            }
            let waits = key.role == Role::Ksk && key.phase == Phase::Published;
            keys.push(SigningKey {
                tag: key.tag,
                role: role(key),
                phase: phase(key),
                since_s: key.since_s,
                ready_s: waits.then(|| state.ready_s(key, &self.timing)),
                dnskey: text::show_rdata(Rtype::DNSKEY, &dnskey),
                ds: (key.role == Role::Ksk).then_some(ds),
            });
        }
        Ok(SignedZone {
            zone: zone.to_string(),
            keys,
            ds: records,
            leaving: state.leaving.is_some(),
        })
    }

    pub(super) async fn signed_zone(&self, ctx: &OpContext, zone: &str) -> Result<SignedZone, ApiError> {
        let zone = self.signable(ctx, "dns.zone.get", zone)?;
        let found = dnssec::table(&self.store).get(&zone.to_string()).await?;
        self.shown(&zone, &existing(&zone, found.map(|found| found.value))?)
    }

    pub(super) async fn sign_zone(&self, ctx: &OpContext, zone: &str) -> Result<SignedZone, ApiError> {
        let zone = self.signable(ctx, "dns.zone.sign", zone)?;
        let stored = StoredZone::new(&zone, self.sealer()?, self.clock.now_s()).map_err(broken)?;
        let create = |found| match found {
            None => Ok((Update::Put(stored.clone()), ())),
            Some(_) => Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the zone `{zone}` is already signed"),
            )),
        };
        let ((), revision) = dnssec::table(&self.store)
            .update(&zone.to_string(), create)
            .await?;
        tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "zone signed");
        self.served(revision).await;
        self.shown(&zone, &stored)
    }

    pub(super) async fn unsign_zone(&self, ctx: &OpContext, zone: &str, force: bool) -> Result<(), ApiError> {
        let zone = self.signable(ctx, "dns.zone.sign", zone)?;
        if force {
            let done = self.store.delete(dnssec::key(&zone)).await.map_err(store_error)?;
            if done.deleted == 0 {
                return Err(not_signed(&zone));
            }
            tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "zone unsigned");
            self.served(done.revision).await;
            return Ok(());
        }
        let left = self.change_keys(ctx, &zone, "unsigning started", |stored| {
            let mut keys = stored.keys();
            keys.leave().map_err(refused)?;
            stored.set(&keys);
            Ok(())
        });
        left.await.map(|_| ())
    }

    pub(super) async fn roll_key(
        &self,
        ctx: &OpContext,
        zone: &str,
        role: KeyRole,
    ) -> Result<SignedZone, ApiError> {
        let zone = self.signable(ctx, "dns.zone.sign", zone)?;
        let role = match role {
            KeyRole::Ksk => Role::Ksk,
            KeyRole::Zsk => Role::Zsk,
        };
        let (sealer, now_s) = (self.sealer()?, self.clock.now_s());
        self.change_keys(ctx, &zone, "rollover started", |stored| {
            let mut keys = stored.keys();
            keys.may_roll(role).map_err(refused)?;
            let made = stored.add(&zone, role, sealer).map_err(broken)?;
            keys.apply(Step::Make(role), Some(made), now_s);
            stored.set(&keys);
            Ok(())
        })
        .await
    }

    pub(super) async fn note_ds(
        &self,
        ctx: &OpContext,
        zone: &str,
        tag: Option<u16>,
    ) -> Result<SignedZone, ApiError> {
        let zone = self.signable(ctx, "dns.zone.sign", zone)?;
        let now_s = self.clock.now_s();
        self.change_keys(ctx, &zone, "DS confirmed", |stored| {
            let mut keys = stored.keys();
            let done = match tag {
                Some(tag) => keys.ds_seen(tag, now_s, &self.timing),
                None => keys.ds_gone(now_s),
            };
            done.map_err(refused)?;
            stored.set(&keys);
            Ok(())
        })
        .await
    }

    /// Changes a zone's keys by compare-and-swap.
    async fn change_keys(
        &self,
        ctx: &OpContext,
        zone: &DnsName,
        what: &'static str,
        edit: impl Fn(&mut StoredZone) -> Result<(), ApiError>,
    ) -> Result<SignedZone, ApiError> {
        let change = |found| {
            let mut stored = existing(zone, found)?;
            edit(&mut stored)?;
            Ok::<_, ApiError>((Update::Put(stored.clone()), stored))
        };
        let (stored, revision) = dnssec::table(&self.store)
            .update(&zone.to_string(), change)
            .await?;
        tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, what, "DNSSEC keys changed");
        self.served(revision).await;
        self.shown(zone, &stored)
    }
}

fn role(key: &Key) -> KeyRole {
    match key.role {
        Role::Ksk => KeyRole::Ksk,
        Role::Zsk => KeyRole::Zsk,
    }
}

fn phase(key: &Key) -> KeyPhase {
    match key.phase {
        Phase::Published => KeyPhase::Published,
        Phase::Ready => KeyPhase::Ready,
        Phase::Active => KeyPhase::Active,
        Phase::Retired => KeyPhase::Retired,
    }
}

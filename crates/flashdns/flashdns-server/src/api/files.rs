//! Zone files in and out. Records of running VMs are neither in an export nor touched by an import.

use axum::http::HeaderValue;
use flashdns_client::types::ZoneImport;
use flashdns_core::{Rtype, zonefile::ZoneFile};
use hearth_api::etag_of;
use hearth_service::error::ApiError;
use iam_client::OpContext;

use super::{
    app::{App, invalid},
    change::{CREATE, DELETE, Editor, LIST, Read},
};
use crate::model::Names;

/// Longest zone file, in bytes.
pub(super) const MAX_FILE_BYTES: usize = 128 << 20;

impl App {
    /// The zone as a file, and its ETag. That leaves out the SOA, whose serial also changes with other zones.
    pub(super) async fn export_zone(
        &self,
        ctx: &OpContext,
        zone: &str,
        read: Read,
    ) -> Result<(String, HeaderValue), ApiError> {
        let zone = self.open_zone(ctx, LIST, zone)?;
        let mut names = self.read_zone(&zone, read).await?;
        let apex = names.entry(zone.name().clone()).or_default();
        let soa = apex
            .set(Rtype::SOA)
            .cloned()
            .ok_or_else(|| invalid("the zone has no SOA"))?;
        apex.remove(Rtype::SOA);
        self.off_thread(move || {
            let sets = names.iter().flat_map(|(name, data)| {
                data.sets
                    .iter()
                    .map(move |set| (name.wire(), set.rtype().0, set.ttl_s(), set.rdatas()))
            });
            let etag = etag_of(&sets.collect::<Vec<_>>());
            let names = names.into_iter().map(|(name, data)| (name, data.sets)).collect();
            (ZoneFile::new(zone.name().clone(), soa, names).write(), etag)
        })
        .await
    }

    /// Replaces the stored records of a zone by those of a file.
    pub(super) async fn import_zone(
        &self,
        ctx: &OpContext,
        zone: &str,
        file: String,
        dry_run: bool,
    ) -> Result<ZoneImport, ApiError> {
        self.open_zone(ctx, CREATE, zone)?;
        let zone = self.open_zone(ctx, DELETE, zone)?;
        let slot = self.readers.acquire().await;
        let _slot = slot.map_err(|error| ApiError::internal("reading the zone file", error))?;
        let (app, target) = (self.clone(), zone.clone());
        let read = move || {
            let read = ZoneFile::read_if(&file, target.name(), &mut |name, rtype| {
                app.refuse_record(&target, name, rtype)
            });
            let read = read.map_err(|error| {
                invalid(error.to_string()).hint("nothing was changed; correct the file and import it again")
            })?;
            let mut names: Names = read
                .names()
                .iter()
                .map(|(name, sets)| (name.clone(), sets.clone().into()))
                .collect();
            names
                .entry(target.name().clone())
                .or_default()
                .put(read.soa().clone());
            Ok::<_, ApiError>(names)
        };
        let names = self.off_thread(read).await??;
        let done = self
            .replace_zone(&Editor::new(ctx, "zone file imported"), &zone, names, dry_run)
            .await?;
        let added = done.edits.iter().filter(|edit| edit.before.is_empty()).count();
        let removed = done.edits.iter().filter(|edit| edit.after.is_empty()).count();
        Ok(ZoneImport {
            added,
            changed: done.edits.len() - added - removed,
            removed,
            unchanged: done.unchanged,
            passed_over: if zone.is_project() { 2 } else { 0 },
            transactions: done.transactions,
            dry_run,
        })
    }
}

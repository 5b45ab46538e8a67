//! Exports zone files. Records of running VMs are not included.

use axum::http::HeaderValue;
use flashdns_core::{DnsName, Rtype, zonefile::ZoneFile};
use flashdns_nameserver::model::Names;
use hearth_api::etag_of;
use hearth_service::error::ApiError;
use iam_client::OpContext;

use super::{
    app::{App, invalid},
    change::ReadConsistency,
    secondary::ReadableZone,
};

/// Builds a zone file from a zone's served records. Returns `None` if the zone has no SOA.
fn zone_file(apex: DnsName, mut names: Names) -> Option<ZoneFile> {
    let data = names.get_mut(&apex)?;
    let soa = data.set(Rtype::SOA)?.clone();
    data.remove(Rtype::SOA);
    let sets = names.into_iter().map(|(name, data)| (name, data.sets));
    Some(ZoneFile::new(apex, soa, sets.collect()))
}

impl App {
    /// Returns the zone file and its ETag. The ETag omits the SOA, whose serial may also change when other
    /// zones do.
    pub(super) async fn export_zone(
        &self,
        ctx: &OpContext,
        zone: &str,
        read: ReadConsistency,
    ) -> Result<(String, HeaderValue), ApiError> {
        let (apex, names) = match self.open_records(ctx, zone)? {
            ReadableZone::Local(zone) => (zone.name().clone(), self.read_zone(&zone, read).await?),
            ReadableZone::Secondary(zone) => (zone.name.clone(), self.secondary_names(zone, None).await?),
        };
        let write = move || {
            let file = zone_file(apex, names).ok_or_else(|| invalid("the zone has no SOA"))?;
            let sets = file.names().iter().flat_map(|(name, sets)| {
                sets.iter()
                    .map(move |set| (name.wire(), set.rtype().0, set.ttl_s(), set.rdatas()))
            });
            Ok((file.write(), etag_of(&sets.collect::<Vec<_>>())))
        };
        self.run_blocking(write).await?
    }
}

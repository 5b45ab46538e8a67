//! The built-in zones: their generated records, and the mapping from a name to its zone.
//!
//! The built-in zones are the cluster's internal domain, its reverse zones and an optional catalog zone. To
//! DNS clients the domain is a single zone. For storage and permissions it is split: names at or below
//! `PROJECT.DOMAIN` may belong to that project, and all others belong to the cluster (see `api::builtin`).
//! The primary zones that projects create are in `store::primary`.

use flashdns_core::{Catalog, DnsName, RrSet, Rtype, ZoneSettings, name::NameError, rr::RrSetError};
use hearth_types::Name;

use crate::{catalog_zone, config::Zones};

/// The name server's label below the domain.
const NAMESERVER_LABEL: &str = "ns";
/// Time to live of SOA, NS and the name server's addresses, in seconds.
const ZONE_TTL_S: u32 = 3600;
/// TTL of negative responses. It is short because a VM can be created at any moment.
const NEGATIVE_TTL_S: u32 = 5;
const REFRESH_S: u32 = 3600;
const RETRY_S: u32 = 600;
const EXPIRE_S: u32 = 7 * 86_400;

/// An error while generating the built-in zones.
#[derive(Debug, thiserror::Error)]
pub enum ZoneError {
    /// A name derived from the domain is too long.
    #[error("the domain is too long for the names below it")]
    Name(#[from] NameError),
    /// A generated record is invalid. The settings are constants, so this is a bug.
    #[error("cannot create the zone's SOA and NS records")]
    Record(#[from] RrSetError),
}

impl Zones {
    /// Name of the zones' name server.
    pub fn nameserver(&self) -> Result<DnsName, NameError> {
        self.domain.child(NAMESERVER_LABEL)
    }

    /// Whether a name is that of the zones' name server.
    pub fn is_nameserver(&self, name: &DnsName) -> bool {
        name.labels()
            .eq(std::iter::once(NAMESERVER_LABEL.as_bytes()).chain(self.domain.labels()))
    }

    /// Returns the settings from which the SOA and NS records at `apex` are generated.
    pub fn settings(&self, apex: &DnsName) -> Result<ZoneSettings, NameError> {
        let server = self.nameserver()?;
        Ok(ZoneSettings {
            apex: apex.clone(),
            primary: server.clone(),
            mailbox: self.domain.child("hostmaster")?,
            servers: vec![server],
            ttl_s: ZONE_TTL_S,
            refresh_s: REFRESH_S,
            retry_s: RETRY_S,
            expire_s: EXPIRE_S,
            negative_ttl_s: NEGATIVE_TTL_S,
        })
    }

    /// Returns whether `name` is the apex of the domain or of a reverse zone. A project's zone has no apex of
    /// its own, because it is served as part of the domain.
    pub fn has_apex(&self, name: &DnsName) -> bool {
        *name == self.domain || self.reverse.contains(name)
    }

    /// Returns a built-in zone that contains `other` or is contained in it.
    pub fn overlap(&self, other: &DnsName) -> Option<&DnsName> {
        let mut builtin = std::iter::once(&self.domain)
            .chain(&self.reverse)
            .chain(&self.catalog);
        builtin.find(|zone| zone.is_within(other) || other.is_within(zone))
    }

    /// Returns whether a secondary zone is forbidden from having this name. The root is reserved because it
    /// would disable all forwarding.
    pub fn is_reserved(&self, name: &DnsName) -> bool {
        self.has_apex(name) || self.catalog.as_ref() == Some(name) || *name == DnsName::root()
    }

    /// Returns a zone's default SOA, with serial 0, and its NS records.
    pub fn apex_records(&self, apex: &DnsName) -> Result<Vec<RrSet>, ZoneError> {
        let settings = self.settings(apex)?;
        Ok(vec![settings.soa(0)?, settings.ns()?])
    }

    /// Adds the domain and the reverse zones with their SOA and NS to an empty [`Catalog`], which is the
    /// editable name tree. `self.catalog` is something else: the name of the catalog zone (RFC 9432).
    pub(crate) fn add_to(&self, catalog: &mut Catalog) -> Result<(), ZoneError> {
        for apex in std::iter::once(&self.domain).chain(&self.reverse) {
            catalog.add_zone(&self.settings(apex)?)?;
        }
        // Transfers expand ALIAS records only if the tree has inputs (the ALIAS addresses and the signing
        // time), so set empty inputs.
        catalog.set_inputs(Default::default());
        catalog.set_defaults(&self.nameserver()?, self.server_addresses()?);
        match &self.catalog {
            Some(apex) => self.add_catalog_zone(apex, catalog),
            None => Ok(()),
        }
    }

    /// Returns all built-in zones that secondaries may transfer, including the catalog zone.
    pub fn all(&self) -> Vec<DnsName> {
        let members = std::iter::once(&self.domain).chain(&self.reverse);
        members.chain(&self.catalog).cloned().collect()
    }

    /// Adds the catalog zone (RFC 9432, 4) that lists the other zones. Its records are meant for secondaries,
    /// not for ordinary queries.
    fn add_catalog_zone(&self, apex: &DnsName, catalog: &mut Catalog) -> Result<(), ZoneError> {
        let placeholder = DnsName::root().child(catalog_zone::NAMESERVER)?;
        catalog.add_zone(&ZoneSettings {
            apex: apex.clone(),
            primary: placeholder.clone(),
            mailbox: placeholder.clone(),
            servers: vec![placeholder],
            ..self.settings(apex)?
        })?;
        let members = std::iter::once(&self.domain).chain(&self.reverse);
        for record in members
            .map(|zone| catalog_zone::member(apex, zone))
            .chain([catalog_zone::version(apex)])
        {
            let (name, set) = record?;
            catalog.set_records(&name, vec![set]);
        }
        Ok(())
    }

    /// Returns the name server's A and AAAA records.
    pub fn server_addresses(&self) -> Result<Vec<RrSet>, RrSetError> {
        let mut v4 = Vec::new();
        let mut v6 = Vec::new();
        for address in &self.servers {
            match address {
                std::net::IpAddr::V4(address) => v4.push(Box::from(address.octets())),
                std::net::IpAddr::V6(address) => v6.push(Box::from(address.octets())),
            }
        }
        let mut addresses = Vec::new();
        for (rtype, rdatas) in [(Rtype::A, v4), (Rtype::AAAA, v6)] {
            if !rdatas.is_empty() {
                addresses.push(RrSet::new(rtype, ZONE_TTL_S, rdatas)?);
            }
        }
        Ok(addresses)
    }

    /// The project that a zone name `PROJECT.domain` belongs to.
    pub fn project_of_zone(&self, zone: &DnsName) -> Option<Name> {
        if zone.parent()? != self.domain {
            return None;
        }
        first_label_as_project(zone)
    }

    /// Name of a project's zone.
    pub fn project_zone(&self, project: &Name) -> Result<DnsName, NameError> {
        self.domain.child(project.as_str())
    }

    /// The zone `PROJECT.domain` that a name is at or below, whether or not that project exists.
    pub fn project_zone_of(&self, name: &DnsName) -> Option<DnsName> {
        if self.is_nameserver(name) {
            return None;
        }
        std::iter::successors(Some(name.clone()), DnsName::parent)
            .find(|ancestor| self.project_of_zone(ancestor).is_some())
    }

    /// Returns the zones under which `name` may be stored. A name at or below `PROJECT.DOMAIN` is stored
    /// under either the project's zone or the domain.
    pub fn candidate_zones(&self, name: &DnsName) -> Vec<DnsName> {
        match self.project_zone_of(name) {
            Some(project) => vec![project, self.domain.clone()],
            None => self.zone_of(name).into_iter().collect(),
        }
    }

    /// Returns the zone under which `name` is stored by default, or `None` for names outside the built-in
    /// zones.
    pub fn zone_of(&self, name: &DnsName) -> Option<DnsName> {
        if !name.is_within(&self.domain) {
            let enclosing = self.reverse.iter().filter(|zone| name.is_within(zone));
            return enclosing.max_by_key(|zone| zone.wire().len()).cloned();
        }
        // By default, a name belongs to a project's zone only if it is strictly below `PROJECT.DOMAIN`.
        let labels_below_domain = name.labels().count() - self.domain.labels().count();
        if labels_below_domain >= 2 {
            // The sequence starts at the parent, so this index is the ancestor directly below the domain.
            let mut ancestors = std::iter::successors(name.parent(), DnsName::parent);
            if let Some(project_zone) = ancestors.nth(labels_below_domain - 2)
                && first_label_as_project(&project_zone).is_some()
            {
                return Some(project_zone);
            }
        }
        Some(self.domain.clone())
    }
}

/// Returns the first label of `name`, if it is a valid project name.
fn first_label_as_project(name: &DnsName) -> Option<Name> {
    std::str::from_utf8(name.labels().next()?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_has_one_zone() {
        let name = |text: &str| -> DnsName { text.parse().unwrap() };
        let zones = Zones {
            domain: name("h.i"),
            reverse: vec![name("10.in-addr.arpa"), name("77.10.in-addr.arpa")],
            servers: vec![],
            catalog: None,
            includes_primaries: false,
        };
        for (text, zone) in [
            ("h.i", Some("h.i.")),
            ("www.h.i", Some("h.i.")),
            ("*.h.i", Some("h.i.")),
            ("web.p.h.i", Some("p.h.i.")),
            ("*.web.p.h.i", Some("p.h.i.")),
            ("_sip._tcp.h.i", Some("h.i.")),
            ("i", None),
            ("example", None),
            ("1.0.77.10.in-addr.arpa", Some("77.10.in-addr.arpa.")),
            ("1.0.78.10.in-addr.arpa", Some("10.in-addr.arpa.")),
            ("1.0.78.11.in-addr.arpa", None),
        ] {
            assert_eq!(
                zones.zone_of(&name(text)).map(|zone| zone.to_string()).as_deref(),
                zone,
                "{text}"
            );
        }
        assert_eq!(zones.project_of_zone(&name("p.h.i")).unwrap().to_string(), "p");
        assert_eq!(zones.project_of_zone(&name("_p.h.i")), None);
        assert_eq!(zones.project_of_zone(&name("h.i")), None);
    }
}

//! The REST API's operations on records.
//!
//! A name can *follow* a VM or floating IP: the server then keeps the name's address records up to date.
//! *Built-in* zones exist by configuration, projects create *primary* zones, and *secondary* zones are
//! transferred from other servers and can only be read. A built-in zone also has generated records for each
//! running VM, which are listed beside the *stored* records.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flashdns_client::records::{ChangeResult, DEFAULT_TTL_S, RecordAction, RecordChange};
use flashdns_core::{DnsName, RrSet, Rtype, rr::same_record, serial, text, user_input};
use flashdns_nameserver::{
    model::{Follow, NameData, Names},
    store::state::ListedName,
};
use hearth_api::Pagination;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PageToken;
use iam_client::OpContext;

use super::{
    app::{App, invalid},
    change::{CREATE, DELETE, Editor},
    maintenance::set_addresses,
    secondary::ReadableZone,
    wire::{NewRecord, Record, RecordFilter, RecordList, RecordSet, Source},
    zone_ref::ZoneRef,
};

/// Default number of names on one page of records.
const DEFAULT_PAGE_SIZE: u32 = 500;
/// Maximum number of changes in one request.
const MAX_CHANGES: usize = 100_000;

/// A change would leave a primary zone without name servers.
#[derive(Debug, thiserror::Error)]
#[error("cannot delete the last NS record of `{0}`: secondaries would reject the zone")]
pub(super) struct LastNsError(DnsName);

impl LastNsError {
    pub(super) fn is_source_of(error: &ApiError) -> bool {
        error.source.as_deref().is_some_and(|source| source.is::<Self>())
    }
}

impl From<LastNsError> for ApiError {
    fn from(error: LastNsError) -> Self {
        Self::new(ErrorKind::FailedPrecondition, error.to_string())
            .hint("add the new name servers first")
            .source(error)
    }
}

/// The state that a record set must be in for a change to apply. A `None` field is not checked.
#[derive(Default)]
struct Precondition {
    rdatas: Option<Vec<Box<[u8]>>>,
    ttl_s: Option<u32>,
}

impl Precondition {
    fn holds(&self, rtype: Rtype, data: &NameData) -> bool {
        let set = data.set(rtype);
        let present = set.map_or(&[][..], RrSet::rdatas);
        if let Some(expected) = &self.rdatas {
            // Addresses that follow a VM never equal an expected list of fixed records.
            let is_following = is_address(rtype) && data.follows.is_some();
            if is_following || expected.len() != present.len() {
                return false;
            }
            for rdata in present {
                if !expected.iter().any(|other| same_record(rtype, rdata, other)) {
                    return false;
                }
            }
        }
        self.ttl_s.is_none() || self.ttl_s == set.map(RrSet::ttl_s)
    }
}

/// A parsed and validated [`RecordChange`].
struct RrSetChange {
    name: DnsName,
    rtype: Rtype,
    ttl_s: Option<u32>,
    action: Action,
    precondition: Precondition,
}

enum Action {
    /// Adds these records to the set.
    Add(Vec<Box<[u8]>>),
    /// Adds one record, and fails if the record exists.
    CreateOne(Box<[u8]>),
    /// Replaces the set with these records.
    Replace(Vec<Box<[u8]>>),
    /// Makes the name follow a VM or floating IP. `published` is its Chainfire entry with the addresses.
    Follow {
        follow: Follow,
        published: Option<Bytes>,
    },
    /// Deletes these records, and fails if one of them does not exist.
    DeleteRecords(Vec<Box<[u8]>>),
    /// Deletes the whole set.
    DeleteSet,
}

/// One page of a zone's names.
struct NamesPage {
    names: Vec<ListedName>,
    has_more: bool,
}

fn parse_type(rtype: &str) -> Result<Rtype, ApiError> {
    text::parse_type(rtype).map_err(|error| invalid(error.to_string()))
}

fn parse_rdata(rtype: Rtype, data: &str) -> Result<Box<[u8]>, ApiError> {
    user_input::parse_record_data(rtype, data).map_err(|error| invalid(error.to_string()))
}

/// Parses data that selects an existing record. Falls back to zone file syntax, because a zone file or an
/// older release may have stored the data exactly as it was typed.
fn parse_existing_rdata(rtype: Rtype, data: &str) -> Result<Box<[u8]>, ApiError> {
    parse_rdata(rtype, data).or_else(|error| text::parse_rdata(rtype, data).map_err(|_| error))
}

/// Refuses common mistakes in the name of a new record, such as an IP address followed by a reverse zone.
fn check_owner_name(zone: &ZoneRef, name: &str) -> Result<(), ApiError> {
    user_input::check_owner(name, zone.name())
        .map_err(|error| invalid(format!("invalid record name: {error}")))
}

fn is_address(rtype: Rtype) -> bool {
    matches!(rtype, Rtype::A | Rtype::AAAA)
}

fn stored_record(name: &DnsName, rtype: Rtype, ttl_s: u32, data: String) -> Record {
    Record {
        name: name.to_string(),
        rtype: text::format_type(rtype),
        ttl_s,
        data,
        source: Source::Stored,
        vm: None,
        floating_ip: None,
    }
}

/// Converts the data of one name into API records, optionally only those of type `type_filter`.
fn to_api_records(listed: &ListedName, type_filter: Option<Rtype>) -> Vec<Record> {
    let ListedName { name, data, is_vm } = listed;
    let mut records = Vec::new();
    let mut add = |rtype, ttl_s, text| {
        if type_filter.is_none_or(|type_filter| type_filter == rtype) {
            let mut record = stored_record(name, rtype, ttl_s, text);
            record.source = if *is_vm { Source::Vm } else { Source::Stored };
            if let Some(follow) = &data.follows
                && is_address(rtype)
            {
                record.vm = follow.vm.clone();
                record.floating_ip = follow.floating_ip.clone();
            }
            records.push(record);
        }
    };
    // A name that follows a VM but has no addresses is listed as one A record with empty data.
    let has_addresses = data.set(Rtype::A).is_some() || data.set(Rtype::AAAA).is_some();
    if let Some(follow) = &data.follows
        && !has_addresses
    {
        add(Rtype::A, follow.ttl_s, String::new());
    }
    for set in &data.sets {
        for rdata in set.rdatas() {
            add(set.rtype(), set.ttl_s(), text::format_rdata(set.rtype(), rdata));
        }
    }
    records
}

/// Returns one page of a primary or secondary zone. The page is the single name `name_filter` if that is set,
/// and otherwise up to `limit` names that sort after `after`.
///
/// `sorted_names` is a closure so that looking up a single name does not need the whole list.
fn paginate_names<'a>(
    sorted_names: impl FnOnce() -> &'a [Box<str>],
    get: impl Fn(&DnsName) -> NameData,
    name_filter: Option<DnsName>,
    after: Option<&str>,
    limit: usize,
) -> NamesPage {
    let to_entry = |name: DnsName| ListedName {
        data: get(&name),
        name,
        is_vm: false,
    };
    if let Some(name) = name_filter {
        return NamesPage {
            names: vec![to_entry(name)],
            has_more: false,
        };
    }
    let all = sorted_names();
    let start = match after {
        Some(after) => all.partition_point(|name| **name <= *after),
        None => 0,
    };
    let rest = &all[start..];
    let names = rest.iter().take(limit).filter_map(|name| name.parse().ok());
    NamesPage {
        names: names.map(to_entry).collect(),
        has_more: rest.len() > limit,
    }
}

impl RrSetChange {
    fn apply(&self, zone: &ZoneRef, data: &mut NameData) -> Result<(), ApiError> {
        let name = &self.name;
        let rtype = self.rtype;
        let type_name = text::format_type(rtype);
        if !self.precondition.holds(rtype, data) {
            let message = format!("the {type_name} records of `{name}` have changed since they were read");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("read them again, then repeat the change"));
        }

        let old = data.set(rtype).cloned();
        let ttl_s = self
            .ttl_s
            .or(old.as_ref().map(RrSet::ttl_s))
            .unwrap_or(DEFAULT_TTL_S);
        let mut rdatas = old.map_or_else(Vec::new, |set| set.rdatas().to_vec());

        // A change of a name's addresses stops the name from following its VM. The VM's addresses of this
        // type were copied into `rdatas` above, so they become ordinary records to which the action applies.
        let was_following = is_address(rtype) && data.follows.is_some();
        if was_following {
            data.follows = None;
            // Both the A and the AAAA records came from the VM, so both would go stale.
            data.sets.retain(|set| !is_address(set.rtype()));
        }
        let find_record = |rdatas: &[Box<[u8]>], rdata: &[u8]| {
            rdatas
                .iter()
                .position(|existing| same_record(rtype, existing, rdata))
        };
        let missing = || {
            ApiError::new(
                ErrorKind::NotFound,
                format!("`{name}` has no such stored {type_name} record"),
            )
            .hint("a VM's records are removed when the VM stops")
        };

        match &self.action {
            Action::CreateOne(rdata) => {
                if find_record(&rdatas, rdata).is_some() {
                    return Err(ApiError::new(
                        ErrorKind::AlreadyExists,
                        format!("`{name}` already has this {type_name} record"),
                    ));
                }
                rdatas.push(rdata.clone());
            }
            Action::Add(new) => rdatas.extend_from_slice(new),
            Action::Replace(new) => rdatas.clone_from(new),
            Action::Follow { follow, published } => {
                data.follows = Some(follow.clone());
                if let Some(primary) = zone.primary() {
                    set_addresses(data, primary, follow, published.as_deref());
                }
                return Ok(());
            }
            Action::DeleteSet | Action::DeleteRecords(_) if rtype == Rtype::SOA => {
                return Err(invalid("a zone's SOA cannot be deleted"));
            }
            Action::DeleteSet => {
                // A name that followed a VM had something to delete, even if it had no addresses.
                if rdatas.is_empty() && !was_following {
                    return Err(missing());
                }
                rdatas.clear();
            }
            Action::DeleteRecords(selected) => {
                for rdata in selected {
                    let index = find_record(&rdatas, rdata).ok_or_else(missing)?;
                    rdatas.swap_remove(index);
                }
            }
        }

        self.replace_set(data, ttl_s, rdatas)
    }

    /// Stores `rdatas` as the set of this change's type, or removes the set if there are none.
    fn replace_set(&self, data: &mut NameData, ttl_s: u32, rdatas: Vec<Box<[u8]>>) -> Result<(), ApiError> {
        let name = &self.name;
        let rtype = self.rtype;
        let has_other_types = data.sets.iter().any(|set| set.rtype() != rtype);
        data.remove(rtype);
        // A CNAME cannot stand beside other types. Only `CreateOne` is checked for that here, because it is
        // the only change in its request. Any other action may be followed by a change that removes the other
        // types, so `change_names` checks the final result instead.
        let creates_beside_others = has_other_types && matches!(self.action, Action::CreateOne(_));
        if rtype == Rtype::CNAME && (rdatas.len() > 1 || creates_beside_others) {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("a CNAME cannot coexist with other records at `{name}`"),
            )
            .hint("delete the existing records first (RFC 1034, 3.6.2)"));
        }
        if !rdatas.is_empty() {
            let set = RrSet::new(rtype, ttl_s, rdatas).map_err(|error| {
                let type_name = text::format_type(rtype);
                invalid(format!(
                    "this {type_name} record cannot be added to `{name}`: {error}"
                ))
            })?;
            data.put(set);
        }
        Ok(())
    }
}

impl App {
    pub(super) async fn list_records(
        &self,
        ctx: &OpContext,
        zone: &str,
        page: Pagination,
        filter: RecordFilter,
    ) -> Result<RecordList, ApiError> {
        let zone = self.open_records(ctx, zone)?;
        let rtype = filter.rtype.as_deref().map(parse_type).transpose()?;
        let name = filter
            .name
            .map(|name| self.parse_record_name(&zone, &name))
            .transpose()?;
        let limit = usize::try_from(page.limit.unwrap_or(DEFAULT_PAGE_SIZE)).unwrap_or(usize::MAX);
        let after = page.after().map(str::to_owned);
        let NamesPage { names, has_more } = match zone {
            ReadableZone::Local(zone) => self.page_of_names(&zone, name, after, limit).await?,
            ReadableZone::Secondary(zone) => {
                self.run_blocking(move || {
                    paginate_names(
                        || zone.sorted_names(),
                        |name| zone.records.tree().sets(name).into(),
                        name,
                        after.as_deref(),
                        limit,
                    )
                })
                .await?
            }
        };
        let mut next_page = None;
        if has_more && let Some(last) = names.last() {
            let token = PageToken::after(&last.name.to_string());
            next_page = Some(token.map_err(|error| ApiError::internal("paging", error))?);
        }
        Ok(RecordList {
            records: names
                .iter()
                .flat_map(|listed| to_api_records(listed, rtype))
                .collect(),
            next_page,
        })
    }

    /// Returns one page of a primary or built-in zone. See [`paginate_names`].
    async fn page_of_names(
        &self,
        zone: &ZoneRef,
        name_filter: Option<DnsName>,
        after: Option<String>,
        limit: usize,
    ) -> Result<NamesPage, ApiError> {
        let ZoneRef::Primary(primary) = zone.clone() else {
            return self.page_of_builtin_names(zone, name_filter, after, limit).await;
        };
        self.run_blocking(move || {
            paginate_names(
                || primary.sorted_names(),
                |name| primary.get(name),
                name_filter,
                after.as_deref(),
                limit,
            )
        })
        .await
    }

    async fn page_of_builtin_names(
        &self,
        zone: &ZoneRef,
        name_filter: Option<DnsName>,
        after: Option<String>,
        limit: usize,
    ) -> Result<NamesPage, ApiError> {
        // A built-in zone has no lookup of a single name, so finding one takes the whole list.
        let limit = if name_filter.is_some() { usize::MAX } else { limit };
        let mut page = self.list_local_names(zone.name(), after, limit).await?;
        if let Some(wanted) = &name_filter {
            page.names.retain(|listed| listed.name == *wanted);
        }
        // A built-in zone's stored SOA holds an offset from a serial that all built-in zones share. Show the
        // serial that is served instead. `with_serial` leaves sets of other types unchanged.
        for set in page.names.iter_mut().flat_map(|listed| &mut listed.data.sets) {
            *set = serial::with_serial(set, self.builtin_serial(zone));
        }
        Ok(NamesPage {
            names: page.names,
            has_more: page.has_more,
        })
    }

    fn parse_record_name(&self, zone: &ReadableZone, text: &str) -> Result<DnsName, ApiError> {
        match zone {
            ReadableZone::Local(zone) => self.parse_name_in_zone(zone, text),
            ReadableZone::Secondary(zone) => {
                let name = user_input::parse_owner(text, &zone.name)
                    .or_else(|_| text.parse())
                    .map_err(|error| invalid(format!("`{text}`: {error}")))?;
                super::zone_ref::check_within_zone(&zone.name, &name)?;
                Ok(name)
            }
        }
    }

    /// Reads from Chainfire instead of the cache, because clients use the result for `If-Match`.
    pub(super) async fn get_record_set(
        &self,
        ctx: &OpContext,
        zone: &str,
        name: &str,
        rtype: &str,
    ) -> Result<RecordSet, ApiError> {
        let zone = self.open_records(ctx, zone)?;
        let name = self.parse_record_name(&zone, name)?;
        let rtype = parse_type(rtype)?;
        let mut names = match zone {
            ReadableZone::Local(zone) => self.read_names(&zone, &BTreeSet::from([name.clone()])).await?,
            ReadableZone::Secondary(zone) => self.secondary_names(zone, Some(name.clone())).await?,
        };
        let listed = ListedName {
            data: names.remove(&name).unwrap_or_default(),
            name,
            is_vm: false,
        };
        let records = to_api_records(&listed, Some(rtype));
        if records.is_empty() {
            let message = format!(
                "`{}` has no stored {} records",
                listed.name,
                text::format_type(rtype)
            );
            return Err(ApiError::new(ErrorKind::NotFound, message));
        }
        Ok(RecordSet { records })
    }

    pub(super) async fn create_record(
        &self,
        ctx: &OpContext,
        zone: &str,
        new: NewRecord,
    ) -> Result<Record, ApiError> {
        let zone = self.open_zone(ctx, CREATE, zone)?;
        let name = self.parse_name_in_zone(&zone, &new.name)?;
        let rtype = parse_type(&new.rtype)?;
        self.check_record_allowed(&zone, &name, rtype).map_err(invalid)?;
        check_owner_name(&zone, &new.name)?;
        let rdata = parse_rdata(rtype, &new.data)?;
        let created = stored_record(&name, rtype, new.ttl_s, text::format_rdata(rtype, &rdata));
        let change = RrSetChange {
            name,
            rtype,
            ttl_s: Some(new.ttl_s),
            action: Action::CreateOne(rdata),
            precondition: Precondition::default(),
        };
        self.apply_changes(Editor::new(ctx, "record added"), &zone, &[change])
            .await?;
        Ok(created)
    }

    pub(super) async fn delete_record(
        &self,
        ctx: &OpContext,
        zone: &str,
        name: &str,
        rtype: &str,
        data: Option<&str>,
    ) -> Result<(), ApiError> {
        let zone = self.open_zone(ctx, DELETE, zone)?;
        let name = self.parse_name_in_zone(&zone, name)?;
        let rtype = parse_type(rtype)?;
        let action = match data {
            Some(data) => Action::DeleteRecords(vec![parse_existing_rdata(rtype, data)?]),
            None => Action::DeleteSet,
        };
        let change = RrSetChange {
            name,
            rtype,
            ttl_s: None,
            action,
            precondition: Precondition::default(),
        };
        self.apply_changes(Editor::new(ctx, "record deleted"), &zone, &[change])
            .await?;
        Ok(())
    }

    pub(super) async fn change_records(
        &self,
        ctx: &OpContext,
        zone: &str,
        changes: Vec<RecordChange>,
    ) -> Result<ChangeResult, ApiError> {
        let only_deletes = changes.iter().all(|change| change.action == RecordAction::Delete);
        let permission = if only_deletes { DELETE } else { CREATE };
        let zone = self.open_zone(ctx, permission, zone)?;
        if !(1..=MAX_CHANGES).contains(&changes.len()) {
            return Err(invalid(format!("a request must have 1 to {MAX_CHANGES} changes")));
        }
        let mut parsed = Vec::with_capacity(changes.len());
        for change in &changes {
            let set_change = self.parse_change(&zone, change).await.map_err(|mut error| {
                error.message = format!("{} {}: {}", change.name, change.rtype, error.message);
                error
            })?;
            parsed.push(set_change);
        }
        let mut result = ChangeResult::default();
        result.id = self
            .apply_changes(Editor::new(ctx, "records changed"), &zone, &parsed)
            .await?;
        Ok(result)
    }

    async fn parse_change(&self, zone: &ZoneRef, change: &RecordChange) -> Result<RrSetChange, ApiError> {
        let name = self.parse_name_in_zone(zone, &change.name)?;
        let rtype = parse_type(&change.rtype)?;
        let is_delete = change.action == RecordAction::Delete;
        if !is_delete {
            check_owner_name(zone, &change.name)?;
        }
        let parse_data = if is_delete {
            parse_existing_rdata
        } else {
            parse_rdata
        };
        // A TTL has 31 bits (RFC 2181, 8).
        if change.ttl_s.is_some_and(|ttl_s| i32::try_from(ttl_s).is_err()) {
            return Err(invalid(flashdns_core::rr::RrSetError::Ttl.to_string()));
        }
        let rdatas = change.data.iter().flatten().map(|data| parse_data(rtype, data));
        let rdatas: Vec<Box<[u8]>> = rdatas.collect::<Result<_, _>>()?;

        if change.vm.is_some() && change.floating_ip.is_some() {
            return Err(invalid("a name cannot follow both a VM and a floating IP"));
        }
        if change.data.as_ref().is_some_and(|data| data.is_empty()) {
            return Err(invalid("`data` must not be empty"));
        }

        let has_data = change.data.is_some();
        let follows = change.vm.is_some() || change.floating_ip.is_some();
        let action = match change.action {
            RecordAction::Add if has_data && !follows => Action::Add(rdatas),
            RecordAction::Set if has_data && !follows => Action::Replace(rdatas),
            RecordAction::Delete if has_data && !follows => Action::DeleteRecords(rdatas),
            RecordAction::Delete if !has_data && !follows => Action::DeleteSet,
            RecordAction::Set if follows && !has_data && is_address(rtype) => {
                self.follow_action(zone, change).await?
            }
            _ => {
                return Err(invalid(
                    "give `data`, or use `set` with type A or AAAA and `vm` or `floating_ip`",
                ));
            }
        };

        let parse_all = |values: &Vec<String>| {
            values
                .iter()
                .map(|data| parse_existing_rdata(rtype, data))
                .collect()
        };
        Ok(RrSetChange {
            precondition: Precondition {
                rdatas: change.expected.as_ref().map(parse_all).transpose()?,
                ttl_s: change.expected_ttl_s,
            },
            name,
            rtype,
            ttl_s: change.ttl_s,
            action,
        })
    }

    /// Builds the action for a change that makes a name follow a VM or floating IP.
    async fn follow_action(&self, zone: &ZoneRef, change: &RecordChange) -> Result<Action, ApiError> {
        let follow = Follow {
            vm: change.vm.clone(),
            floating_ip: change.floating_ip.clone(),
            ttl_s: change.ttl_s.unwrap_or(plasmavmc_dns::names::DEFAULT_TTL_S),
        };
        let published = match zone.primary() {
            Some(primary) => self.read_followed_entry(primary, &follow).await?,
            // Only a primary zone can follow a VM. `change_names` refuses the change in other zones.
            None => None,
        };
        Ok(Action::Follow { follow, published })
    }

    /// Applies `changes` as one change of the zone, and returns its ID in the history. Returns `None` if
    /// nothing changed.
    async fn apply_changes(
        &self,
        mut editor: Editor,
        zone: &ZoneRef,
        changes: &[RrSetChange],
    ) -> Result<Option<String>, ApiError> {
        // `RrSetChange::apply` decides itself which names follow a VM.
        editor.manages_follows = true;
        let mut by_name: BTreeMap<&DnsName, Vec<&RrSetChange>> = BTreeMap::new();
        for change in changes {
            by_name.entry(&change.name).or_default().push(change);
        }
        let edit = |names: &mut Names| {
            for (name, data) in names {
                // A primary zone that has NS records at its apex must keep at least one.
                let is_primary_apex = zone.primary().is_some() && name == zone.name();
                let needs_ns = is_primary_apex && data.set(Rtype::NS).is_some();
                for change in by_name.get(name).into_iter().flatten() {
                    change.apply(zone, data)?;
                }
                if needs_ns && data.set(Rtype::NS).is_none() {
                    return Err(LastNsError(name.clone()).into());
                }
            }
            Ok(())
        };
        let names = by_name.keys().map(|name| (*name).clone()).collect();
        let applied = self.change_names(&editor, zone, &names, &edit).await?;
        Ok(applied.map(|applied| applied.id))
    }
}

//! `hearth dns zone`: creates, shows, updates, promotes and deletes zones.
//!
//! In [`ZoneDetails`], `primary` is set for a primary zone that a project has created. A secondary zone has
//! `copy`, with its primaries and transfer status, and `secondary`, with its other options. The zones that
//! the cluster generates have none of these.

use anyhow::Result;
use flashdns_client::DnsClient;
use flashdns_client::types::ZoneKind;
use flashdns_client::zones::{CatalogScope, CreateZone, PromoteZone, Visibility, ZoneDetails, ZoneUpdate};
use hearth_types::ErrorKind;

use super::{import, key_files};
use crate::cli::dns::zone::{DnsZone, ZoneOptions, ZoneVisibility};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::failure::fail;
use crate::output::format_labels;
use crate::output::{Row, note};

fn kind_label(zone: &ZoneDetails) -> &'static str {
    // The API gives a project's primary zones the same kind as the project's generated zone.
    if zone.primary.is_some() {
        return "primary";
    }
    match zone.kind {
        ZoneKind::Domain => "domain",
        ZoneKind::Project => "project",
        ZoneKind::Reverse => "reverse",
        ZoneKind::Secondary => "secondary",
    }
}

fn visibility_label(zone: &ZoneDetails) -> &'static str {
    let Some(primary) = &zone.primary else {
        return "";
    };
    match primary.visibility {
        Visibility::Private => "private",
        Visibility::Shared => "shared",
        // Clients that use FlashDNS as their resolver see a public zone only once an administrator has
        // approved it.
        _ if primary.approved => "public",
        _ => "public (not approved)",
    }
}

impl Row for ZoneDetails {
    const HEADER: &'static [&'static str] = &["name", "kind", "project", "serial", "visibility", "primaries"];

    fn cells(&self) -> Vec<String> {
        let primaries = self.copy.as_ref().map(|copy| {
            let primaries = copy.primaries.join(", ");
            match &copy.problem {
                Some(problem) => format!("{primaries} ({problem})"),
                None => primaries,
            }
        });
        // Only the ID tells the versions of a zone apart.
        let is_in_view = self
            .primary
            .as_ref()
            .is_some_and(|primary| primary.view.is_some());
        let name = if is_in_view { &self.id } else { &self.name };
        vec![
            flashdns_core::user_input::unescape_classless(name),
            kind_label(self).to_owned(),
            self.project.as_ref().map(ToString::to_string).unwrap_or_default(),
            self.serial.to_string(),
            visibility_label(self).to_owned(),
            primaries.unwrap_or_default(),
        ]
    }
}

/// Shows the zone's details, leaving out the fields that are empty.
fn show(env: &Env, zone: &ZoneDetails) -> Result<()> {
    let yes_or_empty = |is_set: bool| if is_set { "yes" } else { "" }.to_owned();
    let mut fields: Vec<(&str, String)> = ZoneDetails::HEADER.iter().copied().zip(zone.cells()).collect();
    fields.push(("labels", format_labels(&zone.labels)));
    fields.push(("signed", if zone.signed { "yes" } else { "no" }.to_owned()));
    if let Some(copy) = &zone.copy {
        fields.push(("key", copy.key.clone().unwrap_or_default()));
    }
    if let Some(primary) = &zone.primary {
        // `producer` is set for a catalog zone (RFC 9432), and says which zones the catalog lists.
        let catalog_of = match primary.producer {
            None => "",
            Some(CatalogScope::Project) => "the project's zones",
            Some(_) => "assigned zones",
        };
        // Show the catalog that the zone was assigned to, or else all catalogs that list the zone.
        let member_of = match &primary.member_of {
            Some(catalog) => catalog.clone(),
            None => primary.catalogs.join(", "),
        };
        fields.extend([
            ("names", primary.names.to_string()),
            ("match clients", primary.match_clients.join(", ")),
            (
                "view priority",
                primary
                    .view_priority
                    .map(|priority| priority.to_string())
                    .unwrap_or_default(),
            ),
            ("allow query", primary.allow_query.join(", ")),
            ("update keys", primary.update_keys.join(", ")),
            ("update policy", primary.update_policy.join(", ")),
            ("allow update", primary.allow_update.join(", ")),
            ("allow transfer", primary.allow_transfer.join(", ")),
            ("transfer keys", primary.transfer_keys.join(", ")),
            ("transfer peer keys", primary.transfer_peer_keys.join(", ")),
            ("notify", primary.notify.join(", ")),
            ("notify key", primary.notify_key.clone().unwrap_or_default()),
            ("notify peer keys", primary.notify_peer_keys.join(", ")),
            ("notify name servers", yes_or_empty(primary.notify_nameservers)),
            ("catalog of", catalog_of.to_owned()),
            ("member of", member_of),
        ]);
    }
    if let Some(secondary) = &zone.secondary {
        fields.extend([
            ("catalog", yes_or_empty(secondary.catalog)),
            ("member of", secondary.member_of.clone().unwrap_or_default()),
            ("allow query", secondary.allow_query.join(", ")),
            ("allow transfer", secondary.allow_transfer.join(", ")),
            ("transfer keys", secondary.transfer_keys.join(", ")),
            ("transfer peer keys", secondary.transfer_peer_keys.join(", ")),
            ("notify", secondary.notify.join(", ")),
            ("notify key", secondary.notify_key.clone().unwrap_or_default()),
            ("notify peer keys", secondary.notify_peer_keys.join(", ")),
            ("notify name servers", yes_or_empty(secondary.notify_nameservers)),
        ]);
    }
    fields.extend(zone.warnings.iter().map(|warning| ("warning", warning.clone())));
    fields.retain(|(_, value)| !value.is_empty());
    env.out.show(zone, &fields)
}

/// Trims a list option's items and drops the empty ones, so that `--notify ''` clears the list.
fn clean_list(items: Option<Vec<String>>) -> Option<Vec<String>> {
    let trimmed = items?.into_iter().map(|item| item.trim().to_owned());
    Some(trimmed.filter(|item| !item.is_empty()).collect())
}

fn to_zone_update(options: ZoneOptions) -> ZoneUpdate {
    let mut update = ZoneUpdate::default();
    update.visibility = match options.visibility {
        None if options.private => Some(Visibility::Private),
        None => None,
        Some(ZoneVisibility::Private) => Some(Visibility::Private),
        Some(ZoneVisibility::Public) => Some(Visibility::Public),
        Some(ZoneVisibility::Shared) => Some(Visibility::Shared),
    };
    update.approved = options.approved;
    update.allow_query = clean_list(options.allow_query);
    update.view = options.view;
    update.match_clients = clean_list(options.match_clients);
    update.view_priority = options.view_priority;
    update.allow_transfer = clean_list(options.allow_transfer);
    update.transfer_keys = clean_list(options.transfer_keys);
    update.notify = clean_list(options.notify);
    update.notify_key = options.notify_key;
    update.transfer_peer_keys = clean_list(options.transfer_peer_keys);
    update.notify_peer_keys = clean_list(options.notify_peer_keys);
    update.update_policy = clean_list(options.update_policy);
    update.notify_nameservers = options.notify_nameservers;
    // The argument parser accepts only `project` and `assigned`.
    update.producer = options.producer.map(|scope| {
        if scope == "project" {
            CatalogScope::Project
        } else {
            CatalogScope::Assigned
        }
    });
    update.member_of = options.member_of;
    update.update_keys = clean_list(options.update_keys);
    update.allow_update = clean_list(options.allow_update);
    update.serial = options.serial;
    update
}

async fn create(env: &Env, client: &DnsClient, mut zone: CreateZone) -> Result<()> {
    // A zone with primaries is a secondary zone, which belongs to no project.
    let is_primary = zone.primaries.is_none();
    if is_primary {
        zone.project = Some(env.project()?);
    }
    let created = client.create_zone_with(&zone).await?;
    let id = &created.id;
    note(match &created.primary {
        None => format!(
            "created the secondary zone `{}`; `hearth dns zone list` shows its transfer status",
            created.name
        ),
        Some(primary) if primary.producer.is_some() => {
            format!("created the catalog zone `{id}`; `hearth dns record list {id}` shows its members")
        }
        Some(primary) if primary.visibility == Visibility::Public && !primary.approved => format!(
            "created the zone `{id}`; on a cluster node, query it with `dig +norecurse` until an administrator runs `hearth dns zone update {id} --approved`"
        ),
        Some(_) => format!(
            "created the zone `{id}`; add records with `hearth dns record create` or `hearth dns zone import`"
        ),
    });
    env.out.list(&[created])
}

/// Returns whether the apex has more than the SOA and NS records that every zone has.
async fn has_user_records_at_apex(client: &DnsClient, zone: &str, apex: &str) -> Result<bool> {
    let records = client.list_records(zone, Some(apex), None).await?;
    Ok(records
        .iter()
        .any(|record| !matches!(record.rtype.as_str(), "SOA" | "NS")))
}

async fn delete(client: &DnsClient, name: &str, force: bool) -> Result<()> {
    // Deleting a primary zone that has records or keys needs `--force`. If the zone cannot be read, skip
    // this check and let the delete request report any error.
    let zone = client.get_zone(name).await.ok();
    if !force
        && let Some(zone) = &zone
        && let Some(primary) = &zone.primary
    {
        // The count of names includes the apex.
        let has_names_below_apex = primary.names > 1;
        let has_records = has_names_below_apex || has_user_records_at_apex(client, name, &zone.name).await?;
        if has_records || zone.signed {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!(
                    "the zone `{}` has records or DNSSEC keys, and deleting it cannot be undone",
                    zone.id
                ),
                format!(
                    "save it with `hearth dns zone export {}`, then delete it with --force",
                    zone.id
                ),
            ));
        }
    }

    client.delete_zone(name).await?;
    note(format!(
        "deleted the {} zone `{name}`",
        zone.as_ref().map_or("secondary", kind_label)
    ));
    Ok(())
}

pub(super) async fn run(env: &Env, client: &DnsClient, command: DnsZone) -> Result<()> {
    match command {
        DnsZone::List => listing::print(env, client, async |client| client.list_zone_details().await).await,
        DnsZone::Show { name } => show(env, &client.get_zone(&name).await?),
        DnsZone::Import(args) => import::import(env, args, import::MissingZone::Create).await,
        DnsZone::Export(args) => import::export(env, args).await,
        DnsZone::Create {
            name,
            nameservers,
            options,
            secondary,
            catalog,
            labels,
        } => {
            // `CreateZone::primary` only supplies the defaults. With `primaries`, the zone is a secondary.
            let mut zone = CreateZone::primary(name, None);
            let options = to_zone_update(options);
            if options != ZoneUpdate::default() {
                zone.options = Some(options);
            }
            zone.nameservers = nameservers;
            zone.catalog = catalog;
            zone.labels = labels.parse()?;
            zone.primaries = secondary.primaries;
            zone.key = secondary.key;
            create(env, client, zone).await
        }
        DnsZone::Update {
            name,
            options,
            secondary,
            labels,
        } => {
            let mut update = to_zone_update(options);
            update.primaries = secondary.primaries;
            update.key = secondary.key;
            update.labels = labels.patch()?;
            if update == ZoneUpdate::default() {
                return Err(fail(
                    ErrorKind::InvalidArgument,
                    "nothing to change",
                    "`hearth dns zone update --help` lists the options",
                ));
            }
            let env = &env
                .comparing(async |env| show(env, &client.get_zone(&name).await?))
                .await;
            show(env, &client.update_zone(&name, &update).await?)
        }
        DnsZone::Promote {
            name,
            key_file,
            unsigned,
            options,
        } => {
            let mut promote = PromoteZone::default();
            promote.project = Some(env.project()?);
            let unspecified_role = None;
            promote.keys = key_files::read(&key_file, unspecified_role)?;
            promote.unsigned = unsigned;
            promote.options = Some(to_zone_update(options));
            let zone = client.promote_zone(&name, &promote).await?;
            // Promoting a catalog zone promotes its members, while the catalog itself stays a secondary.
            note(if zone.primary.is_some() {
                format!(
                    "`{}` is now a primary zone; changes on the old primary no longer reach it",
                    zone.name
                )
            } else {
                format!(
                    "the members of `{0}` are now primary zones; `hearth dns zone delete {0}` removes the catalog",
                    zone.name
                )
            });
            show(env, &zone)
        }
        DnsZone::Delete { name, force } => delete(client, &name, force).await,
    }
}

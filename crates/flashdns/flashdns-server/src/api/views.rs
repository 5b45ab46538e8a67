//! The zone options that depend on a client's address: who may query a zone, and the view that it is in.
//!
//! A project can hold several *versions* of one public zone name: at most one without a view, and one for each
//! view. Each version is a primary zone of its own.

use std::sync::Arc;

use feature_tables::tables::flashdns::CLIENT_NETWORKS;
use flashdns_client::zones::{DEFAULT_VIEW_PRIORITY, MAX_MATCH_LIST_ENTRIES, Visibility, ZoneUpdate};
use flashdns_nameserver::{
    match_list::MatchRule,
    model::{View, ZoneOptions},
    store::primary::{PrimaryZone, PrimaryZones},
};
use hearth_service::error::{ApiError, ErrorKind};

use super::app::{App, invalid};

fn parse_match_list(field: &str, entries: &[String]) -> Result<Vec<MatchRule>, ApiError> {
    if entries.len() > MAX_MATCH_LIST_ENTRIES {
        return Err(invalid(format!(
            "`{field}` has at most {MAX_MATCH_LIST_ENTRIES} entries"
        )));
    }
    let rules = entries.iter().map(|entry| entry.parse::<MatchRule>());
    rules
        .collect::<Result<_, _>>()
        .map_err(|error| invalid(format!("invalid `{field}`: {error}")))
}

/// Whether the update sets an option of a view.
pub(super) fn is_in_update(update: &ZoneUpdate) -> bool {
    update.view.is_some() || update.match_clients.is_some() || update.view_priority.is_some()
}

/// Applies `allow_query` and the options of the view.
pub(super) fn apply(update: &ZoneUpdate, options: &mut ZoneOptions) -> Result<(), ApiError> {
    if let Some(entries) = &update.allow_query {
        options.allow_query = parse_match_list("allow_query", entries)?;
    }
    if let Some(name) = &update.view {
        let name = name
            .parse()
            .map_err(|error| invalid(format!("invalid view name `{name:.100}`: {error}")))?;
        match &mut options.view {
            Some(view) => view.name = name,
            None => {
                options.view = Some(View {
                    name,
                    match_clients: Vec::new(),
                    priority: DEFAULT_VIEW_PRIORITY,
                });
            }
        }
    }
    let Some(view) = &mut options.view else {
        if is_in_update(update) {
            return Err(invalid("`match_clients` and `view_priority` apply only to a zone in a view")
                .hint("to refuse other clients, set `allow_query`; to give them other records, create a version with `--view`"));
        }
        return Ok(());
    };
    if let Some(entries) = &update.match_clients {
        view.match_clients = parse_match_list("match_clients", entries)?;
    }
    view.priority = update.view_priority.unwrap_or(view.priority);
    if view.match_clients.is_empty() {
        return Err(invalid("a view needs `match_clients`")
            .hint("list the networks of its clients, such as `--match-clients 10.0.0.0/8`"));
    }
    Ok(())
}

/// Checks that a zone's other options are possible in its view.
pub(super) fn check_options(options: &ZoneOptions) -> Result<(), ApiError> {
    if options.view.is_none() {
        return Ok(());
    }
    if options.visibility == Visibility::Private {
        return Err(invalid("a private zone cannot be in a view")
            .hint("the project's guests get the private zone instead of any public version"));
    }
    if options.producer().is_some() || options.member_of().is_some() {
        return Err(
            invalid("a zone in a view cannot be a catalog zone or a member of one")
                .hint("a catalog names only zones, not their versions; configure the view at the secondary"),
        );
    }
    Ok(())
}

/// Refuses a change of the view's name. That name is part of the zone's ID, to which keys are limited.
pub(super) fn check_same_view(old: &ZoneOptions, new: &ZoneOptions) -> Result<(), ApiError> {
    if old.view_name() == new.view_name() {
        return Ok(());
    }
    Err(invalid("a zone cannot move to another view").hint(
        "create a version with `hearth dns zone create NAME --view VIEW`, and address it as `NAME@PROJECT:VIEW`",
    ))
}

impl App {
    /// Checks that the cluster cannot roll back to a release that knows neither views nor `allow_query`.
    pub(super) async fn require_client_networks(&self) -> Result<(), ApiError> {
        let level = iam_client::feature_level::read(&self.store).await?;
        CLIENT_NETWORKS
            .require(level)
            .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.to_string()))
    }
}

/// Explains a `reference` that selects none of the versions of a zone. Returns `error` unchanged unless it is
/// `NotFound` and the caller may use some version.
pub(super) fn explain_missing_version<'a>(
    error: ApiError,
    reference: &str,
    permitted_versions: impl Iterator<Item = &'a Arc<PrimaryZone>>,
) -> ApiError {
    let ids = Vec::from_iter(permitted_versions.map(|zone| format!("`{}`", zone.reference())));
    if error.kind != ErrorKind::NotFound || ids.is_empty() {
        return error;
    }
    ApiError::new(
        ErrorKind::NotFound,
        format!("this zone has no version `{reference}`"),
    )
    .hint(format!("select {}", ids.join(" or ")))
}

/// Warns if some clients of a view get a later version of the zone, because that has a wider audience.
pub(super) fn audience_warning(zones: &PrimaryZones, zone: &PrimaryZone) -> Option<String> {
    let versions = zones.public_versions(&zone.head.name);
    let mut from_here = versions.iter().skip_while(|other| other.id != zone.id);
    let wider = from_here.find(|other| other.served.audience > zone.served.audience)?;
    Some(format!(
        "nodes or other projects' guests in this view get `{}` instead; give both versions the same visibility and approval",
        wider.reference()
    ))
}

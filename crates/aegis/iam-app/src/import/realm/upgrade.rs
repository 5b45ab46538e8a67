//! Corrects a client that a release without client scopes has imported.
//!
//! That import copied the claims and audiences of all of a client's scopes into the client, without the roles
//! that the scopes required. The scopes now replace those copies. Everything else stays, so the application
//! keeps its secret, its sessions and the settings that an administrator has changed.

use hearth_service::error::ApiError;
use iam_authn::wildcard;
use iam_client::wire::{ClientProtocol, ClientSettings};

use super::dry_run::DryRun;
use super::file::{self, Mapper};
use crate::openid::client_settings::MAX_URIS;
use crate::openid::clients::Client;
use crate::openid::origins::origin_of;

/// Adds the URIs that `list` lacks, as far as its limit allows.
fn add_missing<'a>(list: &mut Vec<String>, uris: impl Iterator<Item = &'a String>) {
    for uri in uris {
        if !list.contains(uri) && list.len() < MAX_URIS {
            list.push(uri.clone());
        }
    }
}

/// Adds those of the `planned` wildcards whose prefix is registered.
fn restore_wildcards(registered: &mut Vec<String>, planned: &[String]) {
    let prefixes = registered.clone();
    let is_cut =
        |uri: &&String| wildcard::prefix(uri).is_some_and(|prefix| prefixes.iter().any(|uri| uri == prefix));
    add_missing(registered, planned.iter().filter(is_cut));
}

/// Returns whether the earlier import made the claim `name` of this mapper.
fn is_claim_of(mapper: &Mapper, name: &str) -> bool {
    match mapper.claim_name().split_once("${client_id}") {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => mapper.claim_name() == name,
    }
}

impl DryRun<'_> {
    /// Returns the mappers that the earlier import copied into the client: its own, those of its default
    /// scopes, and those of the optional scopes `groups` and `roles`.
    fn copied_mappers<'a>(&'a self, source: &'a file::Client) -> Vec<&'a Mapper> {
        let defaults = source.default_client_scopes.iter().flatten();
        let optional = source.optional_client_scopes.iter().flatten();
        let names = Vec::from_iter(
            defaults.chain(optional.filter(|name| matches!(name.as_str(), "groups" | "roles"))),
        );
        let scopes = self
            .realm
            .scopes()
            .iter()
            .filter(|scope| names.contains(&&scope.name));
        scopes
            .flat_map(|scope| &scope.protocol_mappers)
            .chain(&source.protocol_mappers)
            .collect()
    }

    /// Returns `previous` with the realm and the scopes of `planned`, which is the client in the file.
    pub(super) fn upgrade_client(
        &self,
        source: &file::Client,
        previous: &Client,
        planned: &Client,
        notes: &mut Vec<String>,
    ) -> Result<Client, ApiError> {
        let mut client = previous.clone();
        // The clients of Hearth's own export were imported as they were.
        if self.realm.is_hearth_export() {
            client.tokens.protocol.imported_with_scopes = true;
            return Ok(client);
        }

        let mappers = self.copied_mappers(source);
        let tokens = &mut client.tokens;
        tokens
            .claims
            .retain(|(name, _)| !mappers.iter().any(|mapper| is_claim_of(mapper, name)));
        tokens.audiences.retain(|audience| {
            *audience != source.client_id && !mappers.iter().any(|mapper| mapper.audience() == *audience)
        });
        for (name, _) in &tokens.claims {
            notes.push(format!("keeps the claim `{name:.100}`, which is not in the file"));
        }
        for audience in &tokens.audiences {
            notes.push(format!(
                "keeps the audience `{audience}` in `aud`, which is not in the file"
            ));
        }
        tokens.protocol = planned.tokens.protocol.clone();
        if tokens.client_credentials && tokens.service_groups != planned.tokens.service_groups {
            notes.push("keeps its service groups, which differ from the roles in the file".to_owned());
        }
        if std::mem::take(&mut client.options.default_scopes).contains("groups") {
            notes.push("loses the built-in scope `groups`, which a realm does not have".to_owned());
        }
        notes.push("now admits only the realm's users".to_owned());

        // The earlier import cut the wildcard off a URI, and did not list the origins of redirect URIs. Both
        // return unless an administrator has since replaced that URI.
        let record = &mut client.record;
        restore_wildcards(&mut record.redirect_uris, &planned.record.redirect_uris);
        restore_wildcards(&mut record.logout_uris, &planned.record.logout_uris);
        let origins = Vec::from_iter(record.redirect_uris.iter().filter_map(|uri| origin_of(uri)));
        let planned_origins = planned.options.allowed_origins.iter();
        add_missing(
            &mut client.options.allowed_origins,
            planned_origins.filter(|origin| origins.contains(origin)),
        );

        // Nothing is changed here, but the client is validated.
        client.apply(
            &self.snapshot,
            &ClientSettings::default(),
            &ClientProtocol::default(),
        )?;
        Ok(client)
    }
}

//! `hearth iam client-scope`: manages the scopes that OAuth clients can request.

use anyhow::Result;
use hearth_types::ErrorKind;
use iam_client::wire::{self, ClientScopeCreate, ClientScopeUpdate, ScopeAssignment, ScopeClaim};

use super::clients::{json_name, list_change};
use crate::cli::iam::client_scopes::{Assignment, ClientScope, ScopeArgs, ScopeList};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::failure::fail;
use crate::output::{Row, note};

/// Maximum number of audiences and of required roles in a row of the list.
const MAX_LISTED: usize = 3;

impl Row for wire::ClientScope {
    const HEADER: &'static [&'static str] = &["name", "assignment", "claims", "audiences", "required roles"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.path(),
            json_name(&self.assignment),
            self.claims.len().to_string(),
            hearth_text::format::list(&self.audiences, MAX_LISTED),
            hearth_text::format::list(&self.required_roles, MAX_LISTED),
        ]
    }
}

/// Formats a claim as `--claim` takes it.
fn claim_text(claim: &ScopeClaim) -> String {
    let is_plain = *claim == ScopeClaim::new(claim.name.clone(), claim.source.clone());
    if is_plain && !claim.name.contains('=') {
        format!("{}={}", claim.name, claim.source)
    } else {
        serde_json::to_string(claim).unwrap_or_default()
    }
}

fn show(env: &Env, scope: &wire::ClientScope) -> Result<()> {
    let mut details = vec![
        ("name", scope.name.clone()),
        ("realm", scope.realm.clone().unwrap_or_default()),
        ("description", scope.description.clone()),
        ("assignment", json_name(&scope.assignment)),
        ("include in token scope", scope.include_in_token_scope.to_string()),
        ("required roles", scope.required_roles.join(", ")),
        ("audiences", scope.audiences.join(", ")),
    ];
    details.extend(scope.claims.iter().map(|claim| ("claim", claim_text(claim))));
    env.out.show(scope, &details)
}

/// Converts the options to a change. `clear` lists the settings that were named with `--clear`.
fn to_update(args: ScopeArgs, clear: &[ScopeList]) -> Result<ClientScopeUpdate> {
    let mut update = ClientScopeUpdate::default();
    update.description = args.description;
    update.claims = list_change(args.claim, clear.contains(&ScopeList::Claims))?;
    update.audiences = list_change(args.audience, clear.contains(&ScopeList::Audiences))?;
    update.required_roles = list_change(args.required_role, clear.contains(&ScopeList::RequiredRoles))?;
    update.assignment = args.assignment.map(|assignment| match assignment {
        Assignment::None => ScopeAssignment::None,
        Assignment::Default => ScopeAssignment::Default,
        Assignment::Optional => ScopeAssignment::Optional,
    });
    update.include_in_token_scope = args.include_in_token_scope;
    Ok(update)
}

pub(super) async fn run(env: &Env, command: ClientScope) -> Result<()> {
    match command {
        ClientScope::List => {
            let aegis = env.context.aegis().await?;
            listing::print(env, &aegis, async |aegis| aegis.client_scopes().await).await
        }
        ClientScope::Show { name } => show(env, &env.context.aegis().await?.client_scope(&name).await?),
        ClientScope::Create {
            name,
            realm,
            settings,
        } => {
            let request = ClientScopeCreate::new(name, realm, to_update(settings, &[])?);
            let aegis = aegis_for_credentials(env).await?;
            show(env, &aegis.create_client_scope(&request).await?)
        }
        ClientScope::Update {
            name,
            settings,
            clear,
        } => {
            let update = to_update(settings, &clear)?;
            if update == ClientScopeUpdate::default() {
                let hint = "`hearth iam client-scope update --help` lists the settings";
                return Err(fail(ErrorKind::InvalidArgument, "nothing to change", hint));
            }
            let aegis = aegis_for_credentials(env).await?;
            let show_current = async |env: &Env| show(env, &aegis.client_scope(&name).await?);
            let env = env.comparing(show_current).await;
            show(&env, &aegis.update_client_scope(&name, &update).await?)
        }
        ClientScope::Delete { name } => {
            aegis_for_credentials(env)
                .await?
                .delete_client_scope(&name)
                .await?;
            note(format!("deleted the client scope `{name}`"));
            Ok(())
        }
    }
}

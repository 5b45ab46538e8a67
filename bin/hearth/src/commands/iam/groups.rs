//! `hearth iam group`: manages groups and their members.

use anyhow::Result;
use hearth_types::ErrorKind;
use iam_client::wire::GroupMembers;
use iam_client::wire::people::{self as wire, GroupUpdate};

use crate::cli::iam::users::Group;
use crate::commands::env::Env;
use crate::commands::input::prompt;
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::failure::fail;
use crate::output::list_cell;
use crate::output::{Row, note};

/// Returns the display name, or the name if the server is too old to send a display name.
fn display_name(group: &wire::Group) -> String {
    if group.display_name.is_empty() {
        group.name.to_string()
    } else {
        group.display_name.clone()
    }
}

impl Row for wire::Group {
    const HEADER: &'static [&'static str] = &["name", "members"];
    fn cells(&self) -> Vec<String> {
        vec![display_name(self), list_cell(&self.members, " ", "members")]
    }
}

/// Converts member arguments to subjects. A name without a `KIND/` prefix refers to a user.
fn to_subjects(members: Vec<String>) -> Vec<String> {
    members
        .into_iter()
        .map(|member| {
            if member.contains('/') {
                member
            } else {
                format!("user/{member}")
            }
        })
        .collect()
}

/// Replaces the group's members. Asks for confirmation if that would empty a group that has members.
async fn set_members(env: &Env, name: &str, members: Vec<String>) -> Result<wire::Group> {
    let aegis = env.context.aegis().await?;
    if members.is_empty()
        && let Ok(group) = aegis.get_group(name).await
        && !group.members.is_empty()
    {
        note(format!(
            "this removes all members of `{name}`: {}",
            group.members.join(" ")
        ));
        if !prompt::confirm("Continue?")? {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                "the group was not changed",
                "`hearth iam group show NAME` shows a group",
            ));
        }
    }
    let request = GroupMembers {
        members: to_subjects(members),
    };
    Ok(aegis.set_group(name, &request).await?)
}

pub(super) async fn run(env: &Env, command: Group) -> Result<()> {
    let mut aegis = env.context.aegis().await?;
    let mut update = GroupUpdate::default();
    // `add`, `remove` and `update` fill in `update`, which is sent at the end. Other commands return early.
    let group_name = match command {
        Group::List => return listing::print(env, &aegis, async |aegis| aegis.list_groups().await).await,
        Group::Show { name: group_name } => {
            let group = aegis.get_group(&group_name).await?;
            let fields = [
                ("name", display_name(&group)),
                ("id", group.id.to_string()),
                ("members", group.members.join(", ")),
                ("directory", group.directory.clone().unwrap_or_default()),
                ("requires mfa", group.require_mfa.to_string()),
            ];
            return env.out.show(&group, &fields);
        }
        Group::Set { name, members } => return env.out.list(&[set_members(env, &name, members).await?]),
        Group::Delete { name } => {
            aegis.delete_group(&name).await?;
            note(format!("deleted the group `{name}`"));
            return Ok(());
        }
        Group::Add(args) => {
            update.add = to_subjects(args.members);
            args.name
        }
        Group::Remove(args) => {
            update.remove = to_subjects(args.members);
            args.name
        }
        Group::Update { name, rename, mfa } => {
            update.display_name = rename;
            update.require_mfa = mfa.require_mfa;
            // Lifting the MFA requirement needs the token for credential changes, and so a recent sign-in.
            if update.require_mfa == Some(false) {
                aegis = aegis_for_credentials(env).await?;
            }
            name
        }
    };
    env.out.list(&[aegis.update_group(&group_name, &update).await?])
}

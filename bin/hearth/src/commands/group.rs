//! `hearth vm placement-group`: placement groups, whose VMs are scheduled on different nodes or on the same node.

use anyhow::Result;
use plasmavmc_client::groups::{GroupConfig, GroupDetails, GroupUpdate};
use plasmavmc_client::types::{GroupCreate, GroupRule};

use super::env::Env;
use super::listing;
use crate::cli::node::Group as Command;
use crate::output::time::date_and_age;
use crate::output::{Row, format_labels, note};

impl Row for GroupDetails {
    const HEADER: &'static [&'static str] = &["name", "rule", "strict", "vms"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            self.rule.as_str().to_owned(),
            if self.strict { "yes" } else { "no" }.to_owned(),
            self.vms.to_string(),
        ]
    }
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    match command {
        Command::List(projects) => {
            listing::print_in_projects(env, &client, projects, async |client, project| {
                client.list_group_details(project).await
            })
            .await
        }
        Command::Show { name } => show(env, &client.get_group_details(&project, &name).await?),
        Command::Create {
            name,
            apart,
            together: _,
            strict,
            labels,
        } => {
            let rule = if apart {
                GroupRule::Apart
            } else {
                GroupRule::Together
            };
            let mut group = GroupConfig::from(GroupCreate { name, rule, strict });
            group.labels = labels.parse()?;
            show(env, &client.create_group_from(&project, &group).await?)
        }
        Command::Update {
            name,
            apart,
            together,
            strict,
            labels,
        } => {
            let mut update = GroupUpdate::default();
            update.rule = apart
                .then_some(GroupRule::Apart)
                .or(together.then_some(GroupRule::Together));
            update.strict = strict;
            update.labels = labels.patch()?;
            let env = &env
                .comparing(async |env| show(env, &client.get_group_details(&project, &name).await?))
                .await;
            show(
                env,
                &client.update_placement_group(&project, &name, &update).await?,
            )
        }
        Command::Delete { name } => {
            client.delete_group(&project, &name).await?;
            note(format!("deleted the placement group `{name}`"));
            Ok(())
        }
    }
}

fn show(env: &Env, group: &GroupDetails) -> Result<()> {
    let vms = group
        .members
        .iter()
        .map(|vm| format!("{} on {}", vm.name, vm.node));
    let fields = [
        ("name", group.name.to_string()),
        ("rule", group.rule.as_str().to_owned()),
        ("strict", if group.strict { "yes" } else { "no" }.to_owned()),
        ("vms", vms.collect::<Vec<_>>().join(", ")),
        ("labels", format_labels(&group.labels)),
        ("created", date_and_age(&group.created_at)),
    ];
    env.out.show(group, &fields)
}

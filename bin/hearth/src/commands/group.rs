//! `hearth vm placement-group`: placement groups, whose VMs are scheduled on different nodes or on the same node.

use anyhow::Result;
use plasmavmc_client::types::{Group, GroupCreate, GroupRule};

use super::env::Env;
use super::listing;
use crate::cli::node::Group as Command;
use crate::output::time::date_and_age;
use crate::output::{Row, note};

impl Row for Group {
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
                Ok(client.list_groups(project).await?.items)
            })
            .await
        }
        Command::Show { name } => show(env, &client.get_group(&project, &name).await?),
        Command::Create {
            name,
            apart,
            together: _,
            strict,
        } => {
            let rule = if apart {
                GroupRule::Apart
            } else {
                GroupRule::Together
            };
            let group = GroupCreate { name, rule, strict };
            show(env, &client.create_group(&project, &group).await?)
        }
        Command::Delete { name } => {
            client.delete_group(&project, &name).await?;
            note(format!("deleted the placement group `{name}`"));
            Ok(())
        }
    }
}

fn show(env: &Env, group: &Group) -> Result<()> {
    let vms = group
        .members
        .iter()
        .map(|vm| format!("{} on {}", vm.name, vm.node));
    let fields = [
        ("name", group.name.to_string()),
        ("rule", group.rule.as_str().to_owned()),
        ("strict", if group.strict { "yes" } else { "no" }.to_owned()),
        ("vms", vms.collect::<Vec<_>>().join(", ")),
        ("created", date_and_age(&group.created_at)),
    ];
    env.out.show(group, &fields)
}

//! `hearth security-group`: manages security groups and their rules.

use anyhow::Result;
use plasmavmc_client::types::{SecurityGroup, SecurityGroupCreate, SecurityRule, SecurityRulesChange};

use crate::cli::network::{Rules, SecurityGroup as Command};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::output::format_labels;
use crate::output::time::date_and_age;
use crate::output::{Row, note};
use plasmavmc_client::labels::{Labeled, LabelsUpdate};

impl Row for Labeled<SecurityGroup> {
    const HEADER: &'static [&'static str] = &["name", "ingress", "egress"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            format_rules(self, "ingress", "from"),
            format_rules(self, "egress", "to"),
        ]
    }
}

/// Formats the rules of one direction for display.
fn format_rules(group: &SecurityGroup, direction: &str, preposition: &str) -> String {
    let rules = group.rules.iter().filter(|rule| rule.direction == direction);
    let texts: Vec<String> = rules
        .map(|rule| format!("{} {preposition} {}", rule.traffic, rule.peer))
        .collect();
    if texts.is_empty() {
        "nothing".to_owned()
    } else {
        texts.join(", ")
    }
}

/// Builds one rule for each combination of traffic and peer. Without a peer, a rule applies to `anyone`.
fn build_rules(args: &Rules) -> Vec<SecurityRule> {
    let mut rules = rules_for_direction("ingress", &args.ingress, &args.from);
    rules.extend(rules_for_direction("egress", &args.egress, &args.to));
    rules
}

fn rules_for_direction(direction: &str, traffic_specs: &[String], peers: &[String]) -> Vec<SecurityRule> {
    let anyone = ["anyone".to_owned()];
    let peers = if peers.is_empty() { &anyone } else { peers };
    let mut rules = Vec::new();
    for traffic in traffic_specs {
        for peer in peers {
            rules.push(SecurityRule {
                direction: direction.to_owned(),
                traffic: traffic.clone(),
                peer: peer.clone(),
            });
        }
    }
    rules
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;

    match command {
        Command::List(projects) => {
            listing::print_in_projects(env, &client, projects, async |client, project| {
                client.list_labeled_security_groups(project).await
            })
            .await
        }
        Command::Show { name } => show(env, &client.get_labeled_security_group(&project, &name).await?),
        Command::Create {
            name,
            rules: args,
            closed_egress,
            labels,
        } => {
            let group = SecurityGroupCreate {
                name,
                rules: build_rules(&args),
                closed_egress,
            };
            let group = Labeled::new(group, labels.parse()?);
            show(
                env,
                &client.create_labeled_security_group(&project, &group).await?,
            )
        }
        Command::Update { name, labels } => {
            let mut update = LabelsUpdate::default();
            update.labels = labels.patch()?;
            let env = &env
                .comparing(async |env| show(env, &client.get_labeled_security_group(&project, &name).await?))
                .await;
            show(
                env,
                &client.update_security_group(&project, &name, &update).await?,
            )
        }
        Command::Allow { name, rules: args } => {
            let change = SecurityRulesChange {
                add: build_rules(&args),
                remove: Vec::new(),
            };
            let group = client.change_security_rules(&project, &name, &change).await?;
            show_rules(env, &group)
        }
        Command::Revoke { name, rules: args } => {
            let change = SecurityRulesChange {
                add: Vec::new(),
                remove: build_rules(&args),
            };
            let group = client.change_security_rules(&project, &name, &change).await?;
            show_rules(env, &group)
        }
        Command::Delete { name } => {
            client.delete_security_group(&project, &name).await?;
            note(format!("deleted the security group `{name}`"));
            Ok(())
        }
    }
}

fn show_rules(env: &Env, group: &SecurityGroup) -> Result<()> {
    let fields = [
        ("ingress", format_rules(group, "ingress", "from")),
        ("egress", format_rules(group, "egress", "to")),
    ];
    env.out.show(group, &fields)
}

fn show(env: &Env, group: &Labeled<SecurityGroup>) -> Result<()> {
    let fields = [
        ("name", group.name.to_string()),
        ("ingress", format_rules(group, "ingress", "from")),
        ("egress", format_rules(group, "egress", "to")),
        ("labels", format_labels(&group.labels)),
        ("vms", group.vms.join(", ")),
        (
            "created",
            date_and_age(group.created_at.as_deref().unwrap_or_default()),
        ),
    ];
    env.out.show(group, &fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_combine_each_traffic_with_each_peer() {
        let words = |words: &[&str]| words.iter().map(ToString::to_string).collect();
        let args = Rules {
            ingress: words(&["tcp:80", "tcp:443"]),
            from: words(&["lb", "10.0.0.0/8"]),
            egress: words(&["any"]),
            to: Vec::new(),
        };
        let texts: Vec<String> = build_rules(&args)
            .iter()
            .map(|rule| format!("{} {} {}", rule.direction, rule.traffic, rule.peer))
            .collect();
        assert_eq!(
            texts,
            [
                "ingress tcp:80 lb",
                "ingress tcp:80 10.0.0.0/8",
                "ingress tcp:443 lb",
                "ingress tcp:443 10.0.0.0/8",
                "egress any anyone"
            ]
        );
    }
}

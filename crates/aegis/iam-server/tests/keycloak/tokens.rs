//! Aegis against Keycloak's recorded results.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use expect_test::expect_file;
use serde_json::Value;

use super::comparison::compare;
use super::{FIXTURES_DIR, Provider, REALMS, read, realm_file, recording, results_file};

/// `results/differences.txt` lists the differences that the report names, so that a new one is noticed.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_keycloaks_or_the_report_names_what_they_lack() {
    // All realms are imported first, because they share names of roles, groups and client scopes.
    let provider = Provider::start().await;
    let mut reports = BTreeMap::new();
    for realm in REALMS {
        reports.insert(realm, provider.import(read(&realm_file(realm))).await);
    }

    let mut summary = String::new();
    // The first case with each difference that is not accepted.
    let mut failures = BTreeMap::new();
    for (realm, report) in &reports {
        let Some(recorded) = provider.record(&provider.url, &realm_file(realm)).await else {
            return;
        };
        let aegis = recording::parse(&recorded);
        let keycloak = recording::parse(&read(&results_file(realm)));
        assert!(
            aegis.keys().eq(keycloak.keys()),
            "the results of `{realm}` are outdated"
        );

        let mut equal_count = 0;
        let mut named_counts = BTreeMap::<String, usize>::new();
        for (case, expected) in &keycloak {
            let differences = compare(expected, &aegis[case]);
            equal_count += usize::from(differences.is_empty());
            for difference in differences {
                let description = format!("{} {difference}", case.client);
                if difference.is_accepted(case, report) {
                    *named_counts.entry(description).or_default() += 1;
                } else {
                    let refusal = aegis[case]["refused"].as_str().unwrap_or_default();
                    let failure = format!("{case}: {difference:?} {refusal}");
                    failures.entry(description).or_insert(failure);
                }
            }
        }
        writeln!(
            summary,
            "{realm}: {equal_count} of {} cases are equal",
            keycloak.len()
        )
        .unwrap();
        for (description, count) in named_counts {
            writeln!(summary, "  {description} ({count} times)").unwrap();
        }
    }

    let failures = Vec::from_iter(failures.into_values()).join("\n");
    assert!(failures.is_empty(), "{failures}\n\nThe reports: {reports:#?}");
    expect_file![format!("{FIXTURES_DIR}/results/differences.txt")].assert_eq(&summary);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_gets_tokens_only_from_the_clients_of_the_same_realm() {
    let provider = Provider::start().await;
    let example = read(&realm_file("example"));
    provider.import(example.clone()).await;
    provider.import(read(&realm_file("minimal"))).await;

    // Try the clients of `example` with one of its users, and with one of `minimal`.
    let mut cases: Value = serde_json::from_str(&example).unwrap();
    cases["users"][1]["username"] = "no-roles".into();
    let cases_file = provider.dir.path().join("cases.json");
    std::fs::write(&cases_file, cases.to_string()).unwrap();
    let Some(recorded) = provider.record(&provider.url, &cases_file).await else {
        return;
    };

    let results = recording::parse(&recorded);
    let has_token = |user: &str| {
        let mut own_results = results
            .iter()
            .filter(|(case, _)| case.user.as_deref() == Some(user));
        own_results.any(|(_, result)| result["refused"].is_null())
    };
    assert!(has_token("user-a"));
    assert!(!has_token("no-roles"));
}

//! Benchmarks the import of Keycloak realms of two sizes into Aegis, the identity service. Each goes into a
//! new cluster. Every user has a password hash, a TOTP secret and an attribute, belongs to a group of 100
//! users, and has one role that all users share.

use std::time::Instant;

use anyhow::{Result, ensure};
use hearth_tests::Platform;
use serde_json::{Value, json};

use super::args::BenchArgs;
use super::procfs::{load_average, proc_field_mib, process_cpu_time};

/// Returns user number `n` in the format of Keycloak's realm export.
fn user(n: usize) -> Value {
    // Keycloak stores a credential's secret and parameters as strings of JSON.
    let credential = |kind, data: Value| {
        // The padded numbers stand in for a hash and a salt in base64.
        let secret = json!({"value": format!("{n:044}"), "salt": format!("{n:024}")});
        json!({"type": kind, "secretData": secret.to_string(), "credentialData": data.to_string()})
    };
    let credentials = [
        credential(
            "password",
            json!({"algorithm": "pbkdf2-sha256", "hashIterations": 27500}),
        ),
        credential(
            "otp",
            json!({"subType": "totp", "algorithm": "HmacSHA1", "digits": 6, "period": 30}),
        ),
    ];
    json!({
            "username": format!("user.{n}"),
            "enabled": true,
            "firstName": "User",
            "lastName": n.to_string(),
            "email": format!("user.{n}@example.org"),
            "emailVerified": true,
            "attributes": {"number": [n.to_string()]},
            "groups": [format!("/team-{}", n / 100)],
            "realmRoles": ["staff"],
            "credentials": credentials
    })
}

/// Imports a realm twice and exports it, and prints one row of the table for each step.
fn measure(platform: &Platform, user_count: usize) -> Result<()> {
    let realm_file = platform.sandbox().path().join("realm.json");
    let export_file = platform.sandbox().path().join("export.json");
    let users = Vec::from_iter((0..user_count).map(|n| user(n).to_string())).join(",");
    std::fs::write(
        &realm_file,
        format!(r#"{{"realm": "bench", "users": [{users}]}}"#),
    )?;
    // This also starts Aegis. FlashDNS is the table's "another service".
    platform.up_command("--only dns").ok()?;
    let aegis_pid = platform.pid("aegis")?;

    // An import prints its outcome once for every user.
    let steps = [
        ("import", "iam user import", &realm_file, Some("created")),
        ("second import", "iam user import", &realm_file, Some("unchanged")),
        ("export", "iam user export --credentials", &export_file, None),
    ];
    for (step, command, file, outcome) in steps {
        let started_at = Instant::now();
        let cpu_before = process_cpu_time(aegis_pid)?;
        let output = platform.hearth(command).arg(file).timeout_s(900).ok()?;
        let covers_all_users = outcome.is_none_or(|word| output.stdout.matches(word).count() == user_count);
        let has_warning = output.stderr.contains("warning");
        ensure!(covers_all_users && !has_warning, "{:.1000}", output.stderr);

        let seconds = started_at.elapsed().as_secs_f64();
        let cpu_seconds = (process_cpu_time(aegis_pid)? - cpu_before).as_secs_f64();
        let peak_mib = proc_field_mib(aegis_pid, "status", "VmHWM:")?;
        let flashdns_mib = proc_field_mib(platform.pid("flashdns")?, "status", "VmRSS:")?;
        println!(
            "| {user_count} | {step} | {seconds:.1} | {cpu_seconds:.1} | {peak_mib:.0} | \
             {flashdns_mib:.0} | {:.1} |",
            load_average()
        );
    }
    Ok(())
}

pub(super) fn run(args: &BenchArgs) -> Result<()> {
    println!(
        "| users | step | seconds | Aegis's CPU seconds | its peak MiB so far | another service's MiB | load |"
    );
    for user_count in [5000, 50_000] {
        Platform::scenario_with_binary(args.hearth.canonicalize()?, |platform| {
            measure(platform, user_count)
        })?;
    }
    Ok(())
}

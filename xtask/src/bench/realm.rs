//! Benchmarks the import of Keycloak realms of two sizes, each into a new cluster. Every user has a password
//! hash, a TOTP secret and an attribute, belongs to a group of 100 users, and has one role that all users
//! share.

use std::time::Instant;

use anyhow::{Result, ensure};
use hearth_tests::Platform;
use serde_json::{Value, json};

use super::args::BenchArgs;
use super::procfs::{load_average, proc_field_mib, process_cpu_time};

fn user(n: usize) -> Value {
    let credential = |kind, data: Value| {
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
    json!({"username": format!("user.{n}"), "enabled": true, "firstName": "User", "lastName": n.to_string(),
        "email": format!("user.{n}@example.org"), "emailVerified": true, "attributes": {"number": [n.to_string()]},
        "groups": [format!("/team-{}", n / 100)], "realmRoles": ["staff"], "credentials": credentials})
}

fn measure(platform: &Platform, count: usize) -> Result<()> {
    let [file, export] = ["realm.json", "export.json"].map(|name| platform.sandbox().path().join(name));
    let users = Vec::from_iter((0..count).map(|n| user(n).to_string())).join(",");
    std::fs::write(&file, format!(r#"{{"realm": "bench", "users": [{users}]}}"#))?;
    platform.up_command("--only dns").ok()?;
    let aegis = platform.pid("aegis")?;
    for (step, args_text, path, outcome) in [
        ("import", "iam user import", &file, Some("created")),
        ("second import", "iam user import", &file, Some("unchanged")),
        ("export", "iam user export --credentials", &export, None),
    ] {
        let started_at = Instant::now();
        let cpu_before = process_cpu_time(aegis)?;
        let output = platform.hearth(args_text).arg(path).timeout_s(900).ok()?;
        ensure!(
            outcome.is_none_or(|word| output.stdout.matches(word).count() == count)
                && !output.stderr.contains("warning"),
            "{:.1000}",
            output.stderr
        );
        println!(
            "| {count} | {step} | {:.1} | {:.1} | {:.0} | {:.0} | {:.1} |",
            started_at.elapsed().as_secs_f64(),
            (process_cpu_time(aegis)? - cpu_before).as_secs_f64(),
            proc_field_mib(aegis, "status", "VmHWM:")?,
            proc_field_mib(platform.pid("flashdns")?, "status", "VmRSS:")?,
            load_average()
        );
    }
    Ok(())
}

pub(super) fn run(args: &BenchArgs) -> Result<()> {
    println!(
        "| users | step | seconds | Aegis's CPU seconds | its peak MiB so far | another service's MiB | load |"
    );
    for count in [5000, 50_000] {
        Platform::scenario_with_binary(args.hearth.canonicalize()?, |platform| measure(platform, count))?;
    }
    Ok(())
}

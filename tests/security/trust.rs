//! Tests the cluster's trust model:
//!
//! - The certificate authority can be replaced while clients keep working.
//! - Restoring an older backup does not revive retired or revoked credentials.
//! - A guest can prove its identity and act as a service account.
//! - Guests keep running and DNS keeps responding while Aegis is down.
//!
//! Covers: iam-app, iam-server, iam-authn, iam-client, hearth-seal, plasmavmc-agent::metadata, plasmavmc-vms::identity,
//! hearth::trust

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use hearth_tests::guest::{Console, dig, wait_for_echo};
use hearth_tests::{Cmd, Platform, Requirement, send_signal, wait};
use nix::sys::signal::Signal;

const WHOAMI_URL: &str = "https://127.0.0.1:8443/v1/whoami";
const IMAGES_URL: &str = "https://127.0.0.1:8444/v1/images";

/// One node, or three with `--full`.
fn node_count() -> u8 {
    test_env::size(1, 3)
}

#[test]
fn retired_credentials_stay_invalid_after_restore() -> Result<()> {
    Platform::scenario(&[Requirement::Program("curl", "curl")], |platform| {
        platform.up(&format!("--no-first-vm --nodes {}", node_count()))?;

        // Two credentials work at first: an API key, and a stolen copy of the administrator's certificate.
        let key = platform.create_key("iam key create ci")?;
        let request_with_key = || curl(platform, IMAGES_URL).arg("--oauth2-bearer").arg(&key);
        let pki = platform.data().join("pki");

        let stolen_cert = platform.data().join("stolen.pem");
        let certificate = fs::read(pki.join("root.crt"))?;
        let private_key = fs::read(pki.join("root.key"))?;
        fs::write(&stolen_cert, [certificate, private_key].concat())?;
        let request_with_stolen_cert = |url: &str| curl(platform, url).arg("--cert").arg(&stolen_cert);
        request_with_stolen_cert(IMAGES_URL).ok()?;
        wait::until_ok("the key works", 30, || request_with_key().ok().map(drop))?;

        create_guests(platform)?;
        let backup = platform.data().join("backup");
        platform.hearth("chainfire backup").arg(&backup).ok()?;

        // Retire both credentials after the backup was taken. The certificate is retired by replacing the CA.
        with_background_load(platform, || {
            for step in ["prepare", "activate", "retire"] {
                platform
                    .hearth(&format!("iam authority {step}"))
                    .timeout_s(240)
                    .ok()?;
            }
            wait::until_ok("the old certificate is refused", 90, || {
                request_with_stolen_cert(IMAGES_URL).expect_failure().map(drop)
            })?;
            // Keep the load running until the connections that were opened with old certificates have been
            // closed.
            thread::sleep(Duration::from_secs(12));
            Ok(())
        })?;
        // The key's ID is the second of its dot-separated fields.
        let id = key.split('.').nth(1).context("no id")?;
        platform.hearth(&format!("iam key revoke {id}")).ok()?;

        // The restore must revive neither the two credentials nor the old CA.
        restore_chainfire(platform, &backup)?;
        request_with_key().expect_failure()?.expect_text(&["401"])?;
        request_with_stolen_cert(WHOAMI_URL).expect_failure()?;
        let trusted_cas = platform.hearth("iam authority export").ok()?.stdout;
        ensure!(
            trusted_cas == fs::read_to_string(pki.join("ca.crt"))?,
            "the old authority is back"
        );

        platform.wait_until_running_again("idle")?;
        platform.hearth("vm start web --wait").ok()?;
        check_guest_identity(platform).context("a guest's identity")?;
        check_aegis_outage(platform)
    })
}

/// Creates two VMs. `idle` needs no operating system, and runs during the CA replacement and the backup.
/// `web` stays stopped, so that Linux boots only once, after the restore.
fn create_guests(platform: &Platform) -> Result<()> {
    platform.import_light_image()?;
    platform
        .hearth("vm create idle --image light --memory 96MiB --wait")
        .ok()?;
    platform
        .hearth("vm create web --image tiny --memory 96MiB --no-start --wait")
        .ok()?;
    Ok(())
}

fn restore_chainfire(platform: &Platform, backup: &Path) -> Result<()> {
    platform.hearth("down").ok()?;
    for member in 1..=node_count() {
        fs::remove_dir_all(platform.data().join(format!("chainfire-{member}")))?;
    }
    platform.hearth("chainfire restore").arg(backup).ok()?;
    platform.up("")?;
    Ok(())
}

fn curl(platform: &Platform, url: &str) -> Cmd {
    Cmd::new("curl")
        .words("-sS --fail-with-body --cacert")
        .arg(platform.data().join("pki/ca.crt"))
        .arg(url)
}

/// Checks that the guest `web` gets an identity token from the metadata service, and can exchange that token
/// for one of a service account.
fn check_guest_identity(platform: &Platform) -> Result<()> {
    const ROBOT: &str = "service-account/default/robot";
    let has_user_mode_network = platform.address("web")?.is_loopback();
    if has_user_mode_network {
        test_env::unsupported("guests have a user network here, without a metadata service");
        return Ok(());
    }
    let mut console = Console::open(platform.hearth("vm console web"))?;
    console.log_in("web")?;

    // The metadata service issues an identity token only within a session.
    let url = "http://169.254.169.254/latest/identity/token";
    let response = console.run(&format!("wget -qO- {url} 2>&1"))?;
    ensure!(response.contains("401"), "without a session: {response}");

    // Open a session as with AWS's IMDSv2. The PUT request is written by hand and sent with `nc`, which
    // `sleep` keeps open for the response. The response's last line is the session token.
    console.run(
        "put='PUT /latest/api/token HTTP/1.0\\r\\nx-aws-ec2-metadata-token-ttl-seconds: 60\\r\\n\\r\\n'",
    )?;
    console.run("session=$( (printf \"$put\"; sleep 2) | nc 169.254.169.254 80 | tail -n 1)")?;
    let token = console.run(&format!(
        "wget -qO- --header \"x-aws-ec2-metadata-token: $session\" {url}; echo"
    ))?;

    // Aegis exchanges that token once the VM is linked to the service account.
    let exchange = || {
        curl(platform, "https://127.0.0.1:8443/oauth2/token")
            .words("-d grant_type=urn:ietf:params:oauth:grant-type:token-exchange")
            .words("-d subject_token_type=urn:ietf:params:oauth:token-type:jwt")
            .words(&format!("-d client_id={ROBOT} -d subject_token={token}"))
    };
    platform.hearth("iam serviceaccount create robot").ok()?;
    exchange().expect_failure()?.expect_text(&["not linked"])?;
    let vm = platform.vm("web")?;
    platform
        .hearth(&format!("iam link create {ROBOT} vm"))
        .arg(vm["id"].as_str().context("no id")?)
        .ok()?;
    let tokens = exchange().ok()?.json()?;
    let access_token = tokens["access_token"].as_str().context("no token")?;
    curl(platform, WHOAMI_URL)
        .arg("--oauth2-bearer")
        .arg(access_token)
        .ok()?
        .expect_text(&[ROBOT])
        .map(drop)
}

/// Runs `change` while another thread sends read and write requests to every service. None of the requests
/// may fail.
fn with_background_load(platform: &Platform, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let stop = AtomicBool::new(false);
    let send_requests = || {
        let calls = [
            "iam group set ops user/admin",
            "vm list",
            "quota set --volumes 7",
            "dns zones",
            "db list",
        ];
        let mut count = 0_u32;
        for words in calls.iter().cycle() {
            if stop.load(Ordering::SeqCst) {
                break;
            }
            // With `--full`, there is no pause between requests.
            thread::sleep(Duration::from_millis(test_env::size(1200, 0)));
            platform.hearth(words).ok()?;
            count += 1;
        }
        anyhow::Ok(count)
    };
    thread::scope(|scope| {
        let load_thread = scope.spawn(send_requests);
        let change_result = change();
        stop.store(true, Ordering::SeqCst);
        let load_result = load_thread.join().map_err(|_| anyhow!("the loop panicked"))?;
        let call_count = load_result?;
        println!("{call_count} calls while the authority was replaced");
        change_result
    })
}

fn check_aegis_outage(platform: &Platform) -> Result<()> {
    platform.wait_until_settled("web", "running", 120)?;
    let address = platform.address("web")?;
    let check_guest_and_dns = || {
        wait_for_echo(address, 120)?;
        ensure!(
            dig("web.default.hearth.internal A")? == [address.to_string()],
            "the guest's name no longer resolves"
        );
        Ok(())
    };
    wait::until_ok("the guest answers", 120, check_guest_and_dns)?;

    // Suspend the supervisor, so that it does not restart Aegis.
    send_signal(platform.pid("supervisor")?, Signal::SIGSTOP);
    send_signal(platform.pid("aegis")?, Signal::SIGKILL);
    platform.hearth("iam project create late").expect_failure()?;
    check_guest_and_dns()?;

    // While Aegis is down, no permission can be revoked, so the other services keep authorizing requests.
    platform.hearth("quota set --volumes 8").ok()?;

    // Once Chainfire is down too, the services cannot confirm that their policy is current, and must refuse.
    for member in 1..=node_count() {
        send_signal(platform.pid(&format!("chainfire-{member}"))?, Signal::SIGKILL);
    }
    thread::sleep(Duration::from_secs(5));
    let delete_vm =
        curl(platform, "https://127.0.0.1:8444/v1/projects/default/vms/web").words("-X DELETE --cert");
    let pki = platform.data().join("pki");
    delete_vm
        .arg(pki.join("root.crt"))
        .arg("--key")
        .arg(pki.join("root.key"))
        .expect_failure()?
        .expect_text(&["503", "authz-stale"])?;
    check_guest_and_dns()
}

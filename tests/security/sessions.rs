//! Tests that a lost response to a token refresh does not sign the user out, while reuse of a stolen refresh
//! token still ends the session.
//!
//! Each refresh rotates the refresh token. The CLI stores its tokens in a context file.
//!
//! Covers: iam-app, iam-server, iam-authn, hearth::session, hearth::context

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, store};
use nix::sys::signal::Signal;

const AEGIS: &str = "127.0.0.1:8443";

#[test]
fn session_survives_lost_refresh_response_but_not_token_reuse() -> Result<()> {
    Platform::light_scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.up("--only identity")?;
        let context_file = platform.sandbox().path().join("root.toml");
        let read_context = || fs::read_to_string(&context_file);
        // Writes `context` to the context file with the access token marked as expired, and returns a command
        // that therefore has to refresh it.
        let whoami_with_refresh = |context: &str| -> Result<Cmd> {
            let expiry = context
                .lines()
                .find(|line| line.starts_with("expires_at"))
                .context("no session")?;
            fs::write(&context_file, context.replace(expiry, "expires_at = 0"))?;
            Ok(platform.hearth("whoami"))
        };

        // Imitate a command that is interrupted before it stores the new token: refresh twice with the same
        // token. That must work even if Aegis restarts in between.
        let first_context = read_context()?;
        whoami_with_refresh(&first_context)?.ok()?;
        platform.restart("aegis", Signal::SIGKILL)?;
        whoami_with_refresh(&first_context)?
            .ok()
            .context("the repeated refresh")?;

        // The connection breaks after Aegis has rotated the token. The CLI must retry by itself.
        let (proxy, response_dropped) = lossy_proxy()?;
        let proxied_context = read_context()?.replace(AEGIS, &proxy);
        whoami_with_refresh(&proxied_context)?
            .ok()
            .context("the CLI's own retry")?;
        ensure!(response_dropped.load(SeqCst), "the proxy did not drop a response");

        // The first token's successor has been used, so presenting the first token now indicates theft and
        // revokes the session. After that, the current token fails too.
        for context in [first_context, read_context()?] {
            whoami_with_refresh(&context)?
                .expect_failure()?
                .expect_text(&["revoked", "hearth login"])?;
        }
        Ok(())
    })
}

/// Returns Aegis's session records as they are stored in Chainfire.
fn stored_sessions() -> Result<String> {
    let get = store::etcdctl_for(&store::MEMBERS[..1])
        .words("--command-timeout 30s get --prefix /aegis/v1/secret/sessions/");
    Ok(get.ok()?.stdout)
}

/// Starts a proxy to Aegis that drops the first response after a stored session has changed. Returns its
/// address and a flag that is set once it has dropped that response.
fn lossy_proxy() -> Result<(String, Arc<AtomicBool>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let before = stored_sessions()?;
    let response_dropped = Arc::new(AtomicBool::new(false));
    let address = listener.local_addr()?.to_string();
    let flag_for_caller = response_dropped.clone();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let before = before.clone();
            let response_dropped = response_dropped.clone();
            let should_drop = move || {
                if response_dropped.load(SeqCst) {
                    return false;
                }
                let is_token_rotated = stored_sessions().is_ok_and(|current| current != before);
                // The swap lets only one connection drop its response.
                is_token_rotated && !response_dropped.swap(true, SeqCst)
            };
            thread::spawn(move || relay(client, should_drop));
        }
    });
    Ok((address, flag_for_caller))
}

/// Copies data between `client` and Aegis. Closes the connection instead of passing on data from Aegis once
/// `should_drop` returns true.
fn relay(mut client: TcpStream, should_drop: impl Fn() -> bool) -> io::Result<()> {
    let mut server = TcpStream::connect(AEGIS)?;
    let mut client_reader = client.try_clone()?;
    let mut server_writer = server.try_clone()?;
    thread::spawn(move || io::copy(&mut client_reader, &mut server_writer));
    let mut buffer = vec![0; 16 << 10];
    loop {
        let length = server.read(&mut buffer)?;
        if length == 0 || should_drop() {
            break;
        }
        client.write_all(&buffer[..length])?;
    }
    client.shutdown(Shutdown::Both)
}

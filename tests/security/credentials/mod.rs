//! Tests every kind of credential against every kind of revocation.
//!
//! A credential's source is the session or API key with which the user has obtained it.
//!
//! Covers: iam-app, iam-server, iam-client, iam-authn, hearth-api, flaredb-gateway, flashdns-server, kindling-server,
//! hearth-service::grants

mod kinds;
mod routes;
mod user;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machines;
use hearth_tests::{Requirement, wait};

use self::kinds::{KINDS, Lifetime, Probe};
use self::user::{Revocation, Source, User, text};

const NEEDS: [Requirement; 3] = [
    Requirement::Program("curl", "curl"),
    Requirement::Program("dig", "bind9-dnsutils"),
    Requirement::Program("openssl", "openssl"),
];

/// Returns whether a credential with this lifetime and source must still work after `revocation`.
fn survives_revocation(lifetime: Lifetime, source: Source, revocation: Revocation) -> bool {
    use Revocation::*;
    match revocation {
        // These end the CLI session and the browser session, and with them their tokens.
        EndSession | SignOut => lifetime == Lifetime::LongLived || source == Source::ApiKey,
        // This ends only the CLI session.
        ReuseRefreshToken => lifetime == Lifetime::LongLived || source != Source::Session,
        // An API key takes even long-lived credentials with it.
        RevokeApiKey => source != Source::ApiKey,
        ChangePassword | ResetPassword | DisableUser | DeleteUser | RemoveBinding => false,
    }
}

struct IssuedCredential<'a> {
    name: String,
    must_survive: bool,
    probe: Probe<'a>,
}

/// Issues every kind of credential from each of its sources, applies `revocation`, and probes them all again.
fn check_revocation(user: &User<'_>, revocation: Revocation) -> Result<()> {
    let mut issued = Vec::new();
    for kind in &KINDS {
        for &source in kind.sources {
            let name = format!("{} from {source:?}", kind.name);
            let mut probe = (kind.issue)(user, source).with_context(|| format!("issuing {name}"))?;
            wait::until_true(&format!("{name} works"), 30, &mut probe)?;
            issued.push(IssuedCredential {
                name,
                must_survive: survives_revocation(kind.lifetime, source, revocation),
                probe,
            });
        }
    }

    user.revoke(revocation)?;

    // Check the surviving credentials last, when the revocation has reached every service.
    issued.sort_by_key(|credential| credential.must_survive);
    for IssuedCredential {
        name,
        must_survive,
        mut probe,
    } in issued
    {
        if must_survive {
            ensure!(probe()?, "{name} was revoked too");
        } else {
            wait::until_true(&format!("{name} is refused"), 30, || Ok(!probe()?))?;
        }
    }
    Ok(())
}

#[test]
fn no_credential_outlives_its_source() -> Result<()> {
    Machines::scenario(1, &NEEDS, |machines| {
        machines.share_kvm_verdict()?;
        let node = machines.get(1)?;
        node.hearth(&format!("up --no-first-vm --address {}", node.address))
            .ok()?;
        node.hearth_ok("db create shop --project default")?;
        let created_key = node.hearth_ok("-o json iam key create test")?.json()?;
        let admin_key = text(&created_key["secret"])?;

        // Each revocation gets a user of its own, who is named after it.
        for revocation in Revocation::ALL {
            let name = format!("{revocation:?}").to_lowercase();
            let user = User::create(node, &admin_key, &name)?;
            check_revocation(&user, revocation).context(name)?;
        }
        Ok(())
    })
}

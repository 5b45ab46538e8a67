//! Tests every kind of credential against every kind of revocation.
//!
//! Covers: iam-app, iam-server, iam-client, iam-authn, hearth-api, flaredb-gateway, flashdns-server, kindling-server,
//! hearth-service::grants

mod kinds;
mod routes;
mod user;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machines;
use hearth_tests::{Need, wait};

use self::kinds::{KINDS, Lifetime};
use self::user::{Revocation, Source, User, text};

const NEEDS: [Need; 3] = [
    Need::Program("curl", "curl"),
    Need::Program("dig", "bind9-dnsutils"),
    Need::Program("openssl", "openssl"),
];

/// Returns whether a credential with this lifetime and source must still work after `revocation`.
fn survives(lifetime: Lifetime, source: Source, revocation: Revocation) -> bool {
    use Revocation::*;
    match revocation {
        EndSession | SignOut => lifetime == Lifetime::Lasting || source == Source::ApiKey,
        ReuseRefreshToken => lifetime == Lifetime::Lasting || source != Source::Session,
        RevokeApiKey => source != Source::ApiKey,
        ChangePassword | ResetPassword | DisableUser | DeleteUser | RemoveBinding => false,
    }
}

fn check(user: &User<'_>, revocation: Revocation) -> Result<()> {
    let mut issued = Vec::new();
    for kind in &KINDS {
        for &source in kind.sources {
            let name = format!("{} from {source:?}", kind.name);
            let mut works = (kind.issue)(user, source).with_context(|| format!("issuing {name}"))?;
            wait::until(&format!("{name} works"), 30, || Ok(works()?.then_some(())))?;
            issued.push((survives(kind.lifetime, source, revocation), name, works));
        }
    }
    user.revoke(revocation)?;
    // Check the surviving credentials last, when the revocation has reached every service.
    issued.sort_by_key(|(survives, ..)| *survives);
    for (survives, name, mut works) in issued {
        if survives {
            ensure!(works()?, "{name} was revoked too");
        } else {
            wait::until(
                &format!("{name} is refused"),
                30,
                || Ok((!works()?).then_some(())),
            )?;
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
        node.done("db create shop --project default")?;
        let admin = text(&node.done("-o json iam key create test")?.json()?["secret"])?;
        for revocation in Revocation::ALL {
            let name = format!("{revocation:?}").to_lowercase();
            check(&User::create(node, &admin, &name)?, revocation).context(name)?;
        }
        Ok(())
    })
}

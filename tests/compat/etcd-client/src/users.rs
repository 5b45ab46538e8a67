//! Tests of users, roles and auth tokens.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use etcd_client::{Client, Permission, PermissionType, RoleRevokePermissionOptions, UserAddOptions};

use crate::{key, servers::Servers};

/// A wait that is longer than a token's lifetime.
const TOKEN_EXPIRY_WAIT: Duration = Duration::from_secs(5);

pub(crate) async fn roles(client: &mut Client) -> Result<()> {
    client.role_add("role1").await?;
    client.role_get("role1").await?;
    client.role_delete("role1").await?;
    let Err(error) = client.role_get("role1").await else {
        bail!("a deleted role still exists")
    };
    ensure!(error.to_string().contains("role name not found"), "{error}");

    // Grant a permission for each kind of key range, and revoke them again.
    client.role_add("role2").await?;
    ensure!(client.role_list().await?.roles().contains(&"role2".to_owned()));
    let granted = [
        Permission::read("123"),
        Permission::write("abc").with_from_key(),
        Permission::read_write("hi").with_range_end("hjj"),
        Permission::new(PermissionType::Write, "pp").with_prefix(),
        Permission::new(PermissionType::Read, "xyz").with_all_keys(),
    ];
    for permission in &granted {
        client.role_grant_permission("role2", permission.clone()).await?;
    }
    let found = client.role_get("role2").await?.permissions();
    for permission in &granted {
        ensure!(
            found.contains(permission),
            "{permission:?} is not among {found:?}"
        );
    }
    client.role_revoke_permission("role2", "123", None).await?;
    let revoked = [
        ("abc", RoleRevokePermissionOptions::new().with_from_key()),
        ("hi", RoleRevokePermissionOptions::new().with_range_end("hjj")),
        ("pp", RoleRevokePermissionOptions::new().with_prefix()),
        ("xyz", RoleRevokePermissionOptions::new().with_all_keys()),
    ];
    for (key, options) in revoked {
        client.role_revoke_permission("role2", key, Some(options)).await?;
    }
    let remaining = client.role_get("role2").await?.permissions();
    ensure!(remaining.is_empty(), "{remaining:?}");
    client.role_delete("role2").await?;
    Ok(())
}

pub(crate) async fn users(client: &mut Client) -> Result<()> {
    client
        .user_add("usr1", "pwd1", Some(UserAddOptions::new()))
        .await?;
    let no_password = UserAddOptions::new().with_no_pwd();
    client.user_add("usr2", "", Some(no_password)).await?;
    client.user_add("usr3", "pwd3", None).await?;
    let users = client.user_list().await?;
    let created: Vec<&String> = users.users().iter().filter(|name| *name != "root").collect();
    ensure!(created == ["usr1", "usr2", "usr3"], "{created:?}");
    client.user_delete("usr2").await?;
    let Err(error) = client.user_get("usr2").await else {
        bail!("a deleted user still exists")
    };
    ensure!(error.to_string().contains("user name not found"), "{error}");

    client.user_change_password("usr1", "pwd2").await?;
    client.role_add("role1").await?;
    client.user_grant_role("usr1", "role1").await?;
    ensure!(client.user_get("usr1").await?.roles() == ["role1"]);
    client.user_revoke_role("usr1", "role1").await?;
    ensure!(client.user_get("usr1").await?.roles().is_empty());
    for name in ["usr1", "usr3"] {
        client.user_delete(name).await?;
    }
    client.role_delete("role1").await?;
    Ok(())
}

/// Enables authentication. All later connections authenticate as `root`.
pub(crate) async fn enable_authentication(servers: &mut Servers) -> Result<()> {
    let mut client = servers.connect().await?;
    client.user_add("root", "rootpwd", None).await?;
    client.role_add("root").await?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    let Err(error) = client.put(key("auth"), "1", None).await else {
        bail!("a write without a user succeeded")
    };
    // Over TLS, the caller is identified by the certificate's name, which matches no user.
    let refused = ["user name is empty", "permission denied"];
    ensure!(
        refused.iter().any(|text| error.to_string().contains(text)),
        "{error}"
    );
    servers.user = Some(("root".to_owned(), "rootpwd".to_owned()));
    Ok(())
}

/// Tests wrong passwords, token expiry and token refresh, and then disables authentication.
pub(crate) async fn authentication(servers: &mut Servers) -> Result<()> {
    let endpoints = &servers.endpoints;
    let wrong_password = servers.options().with_user("root", "guessed");
    let Err(error) = Client::connect(endpoints, Some(wrong_password)).await else {
        bail!("a wrong password was accepted")
    };
    ensure!(error.to_string().contains("authentication failed"), "{error}");

    // A client without automatic token refresh fails once its token has expired.
    let credentials = servers.options().with_user("root", "rootpwd");
    let mut without_refresh = Client::connect(endpoints, Some(credentials)).await?;
    without_refresh.put(key("auth"), "2", None).await?;
    tokio::time::sleep(TOKEN_EXPIRY_WAIT).await;
    let Err(error) = without_refresh.get(key("auth"), None).await else {
        bail!("an expired token was accepted")
    };
    ensure!(error.to_string().contains("invalid auth token"), "{error}");

    // `Servers::connect` enables automatic refresh: the crate authenticates again when it recognises the
    // expired-token error. The lock API reports that error differently from the others, so the key-value,
    // lock and auth APIs are each tried with an expired token.
    let mut root = servers.connect().await?;
    tokio::time::sleep(TOKEN_EXPIRY_WAIT).await;
    ensure!(root.get(key("auth"), None).await?.kvs().len() == 1);
    tokio::time::sleep(TOKEN_EXPIRY_WAIT).await;
    let held = root.lock(key("auth-lock"), None).await?;
    root.unlock(held.key()).await?;
    tokio::time::sleep(TOKEN_EXPIRY_WAIT).await;
    root.user_list().await?;

    root.auth_disable().await?;
    servers.user = None;
    let mut client = servers.connect().await?;
    client.put(key("auth"), "3", None).await?;
    client.user_delete("root").await?;
    client.role_delete("root").await?;
    Ok(())
}

//! `hearth iam user`, `profile`, `ssh-key` and `recover-admin`.
//!
//! Changes that could give lasting access to an account use [`aegis_for_credentials`], which needs a recent
//! sign-in. A password link lets its holder choose the user's password, and also serves as an invitation.

use std::time::Duration;

use anyhow::Result;
use hearth_service::clock::now_ms;
use hearth_types::ErrorKind;
use iam_client::wire::PasswordChange;
use iam_client::wire::people::{
    self as wire, ImportOptions, NewPasswordLink, NewSshKey, PasswordLink, ProfileUpdate, UserCreate,
    UserUpdate,
};
use rand::distr::{Alphanumeric, SampleString as _};

use super::duration::format_duration;
use super::idempotency::client_for_step;
use super::transfer;
use crate::cli::iam::users::{Profile, SshKey, User};
use crate::cluster::layout::Layout;
use crate::commands::env::{Env, data_dir};
use crate::commands::input::text_file::secret_from_stdin;
use crate::commands::input::{guest_data, prompt};
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::failure::{fail, kind};
use crate::output::{Row, note};

const PASSWORD_LENGTH: usize = 20;
/// Timeout for reading the profile's SSH keys for a new VM. It is short so that an outage of Aegis, the
/// identity service, does not hold up the VM's creation.
const PROFILE_KEYS_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the username, or the name if the server is too old to send a username.
fn username(user: &wire::User) -> String {
    if user.username.is_empty() {
        user.name.to_string()
    } else {
        user.username.clone()
    }
}

impl Row for wire::User {
    const HEADER: &'static [&'static str] = &["name", "id", "disabled", "display name", "email"];
    fn cells(&self) -> Vec<String> {
        vec![
            username(self),
            self.id.to_string(),
            self.disabled.to_string(),
            self.display_name.clone().unwrap_or_default(),
            self.email.clone().unwrap_or_default(),
        ]
    }
}

impl Row for wire::SshKey {
    const HEADER: &'static [&'static str] = &["fingerprint", "comment", "age"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.fingerprint.clone(),
            self.comment.clone(),
            format_duration(now_ms().saturating_sub(self.created_ms)),
        ]
    }
}

fn show(env: &Env, user: &wire::User) -> Result<()> {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let unverified = if user.email.is_some() && !user.email_verified {
        " (not verified)"
    } else {
        ""
    };
    let fields = [
        ("name", username(user)),
        ("id", user.id.to_string()),
        ("display name", text(&user.display_name)),
        ("given name", text(&user.given_name)),
        ("family name", text(&user.family_name)),
        ("email", text(&user.email) + unverified),
        ("groups", user.groups.join(", ")),
        ("directory", text(&user.directory)),
        ("requires mfa", user.require_mfa.to_string()),
        ("disabled", user.disabled.to_string()),
    ];
    env.out.show(user, &fields)
}

fn show_link(env: &Env, link: &PasswordLink) -> Result<()> {
    let destination = match &link.url {
        Some(url) => ("link", url.clone()),
        None => ("sent to", link.sent_to.clone().unwrap_or_default()),
    };
    // Durations are displayed rounded down. Add 30 seconds, so that a new link for 7 days does not show 6.
    let remaining_ms = (link.expires_s * 1000 + 30_000).saturating_sub(now_ms());
    env.out.show(
        link,
        &[destination, ("expires in", format_duration(remaining_ms))],
    )
}

async fn update(env: &Env, name: &str, update: &UserUpdate) -> Result<()> {
    let changes_credentials = update.username.is_some()
        || update.email.is_some()
        || update.password.is_some()
        || update.require_mfa == Some(false);
    let aegis = if changes_credentials {
        aegis_for_credentials(env).await?
    } else {
        env.context.aegis().await?
    };
    env.out.list(&[aegis.update_user(name, update).await?])
}

async fn set_disabled(env: &Env, name: &str, disabled: bool) -> Result<()> {
    let mut change = UserUpdate::default();
    change.disabled = Some(disabled);
    update(env, name, &change).await
}

/// Generates a password that does not contain the username, because the server would reject such a password.
/// A random password can easily contain a short name by chance.
fn generate_password(username: &str) -> String {
    let username = username.to_lowercase();
    loop {
        let password = Alphanumeric.sample_string(&mut rand::rng(), PASSWORD_LENGTH);
        if username.is_empty() || !password.to_lowercase().contains(&username) {
            return password;
        }
    }
}

/// Creates a user. With `generates_password`, gives the user a random password and prints it. With an
/// `invitation`, also creates a password link.
async fn create(
    env: &Env,
    mut request: UserCreate,
    generates_password: bool,
    invitation: Option<NewPasswordLink>,
) -> Result<()> {
    let aegis = aegis_for_credentials(env).await?;
    // Fail before the user is created if there is no SMTP server to send the invitation.
    let sends_email = invitation
        .as_ref()
        .is_some_and(|invitation| invitation.send_email);
    if sends_email
        && let Err(error) = aegis.smtp().await.map_err(anyhow::Error::from)
        && kind(&error) == Some(ErrorKind::NotFound)
    {
        return Err(error);
    }

    let generated_password = generates_password.then(|| generate_password(&request.name));
    if let Some(password) = &generated_password {
        request.password = Some(password.clone());
    }
    let user = aegis.add_user(&request).await?;
    if let Some(password) = generated_password {
        note(format!(
            "password of `{}` (shown only once): {password}",
            username(&user)
        ));
    }

    let Some(invitation) = invitation else {
        return env.out.list(&[user]);
    };
    note(format!(
        "created the user `{}`; `hearth iam user invite NAME` replaces the link",
        username(&user)
    ));
    // This is the command's second change, so it needs an idempotency key of its own.
    let created = client_for_step(env, &aegis, "link")
        .create_password_link(user.name.as_str(), &invitation)
        .await?;
    show_link(env, &created)
}

/// Shows a user's attributes, after applying `set` and `unset`. An attribute can have several values.
async fn attributes(env: &Env, name: &str, set: Vec<(String, String)>, unset: &[String]) -> Result<()> {
    let has_changes = !set.is_empty() || !unset.is_empty();
    // A client remembers the response fields that this CLI does not know, and sends them back in a write.
    // The read and the write must therefore use the same client.
    let aegis = if has_changes {
        aegis_for_credentials(env).await?
    } else {
        env.context.aegis().await?
    };
    let mut user_attributes = aegis.user_attributes(name).await?;
    if has_changes {
        // A key that is set loses its old values first, because it may be given several new ones.
        for key in unset.iter().chain(set.iter().map(|(key, _)| key)) {
            user_attributes.attributes.remove(key);
        }
        for (key, value) in set {
            user_attributes.attributes.entry(key).or_default().push(value);
        }
        user_attributes = aegis.set_user_attributes(name, &user_attributes).await?;
    }
    let fields: Vec<_> = user_attributes
        .attributes
        .iter()
        .map(|(key, values)| (key.as_str(), values.join(", ")))
        .collect();
    env.out.show(&user_attributes, &fields)
}

pub(super) async fn run(env: &Env, command: User) -> Result<()> {
    match command {
        User::List => {
            listing::print(env, &env.context.aegis().await?, async |aegis| {
                aegis.list_users().await
            })
            .await
        }
        User::Show { name } => show(env, &env.context.aegis().await?.get_user(&name).await?),
        User::Create {
            name,
            password_stdin,
            invite,
            send_email,
            no_password,
            profile,
            require_mfa,
        } => {
            let mut request = UserCreate::default();
            request.name = name;
            if require_mfa {
                request.require_mfa = Some(true);
            }
            request.display_name = profile.display_name;
            request.given_name = profile.given_name;
            request.family_name = profile.family_name;
            request.email = profile.email;
            if password_stdin {
                request.password = Some(secret_from_stdin()?);
            }
            let invitation = if invite || send_email {
                let mut link = NewPasswordLink::default();
                link.send_email = send_email;
                Some(link)
            } else {
                None
            };
            let generates_password = !password_stdin && !no_password && invitation.is_none();
            create(env, request, generates_password, invitation).await
        }
        User::Update {
            name,
            rename,
            profile,
            mfa,
        } => {
            let mut change = UserUpdate::default();
            change.display_name = profile.display_name;
            change.given_name = profile.given_name;
            change.family_name = profile.family_name;
            change.email = profile.email;
            change.username = rename;
            change.require_mfa = mfa.require_mfa;
            update(env, &name, &change).await
        }
        User::Disable { name } => set_disabled(env, &name, true).await,
        User::Enable { name } => set_disabled(env, &name, false).await,
        User::Delete { name } => {
            env.context.aegis().await?.delete_user(&name).await?;
            note(format!("deleted the user `{name}`"));
            Ok(())
        }
        User::ResetPassword {
            name,
            password_stdin: true,
            ..
        } => {
            let mut change = UserUpdate::default();
            change.password = Some(secret_from_stdin()?);
            update(env, &name, &change).await
        }
        User::ResetPassword {
            name,
            send_email,
            expires_in,
            password_stdin: false,
            ..
        } => {
            let mut link = NewPasswordLink::default();
            link.send_email = send_email;
            link.expires_in_s = expires_in;
            let created = aegis_for_credentials(env)
                .await?
                .create_password_link(&name, &link)
                .await?;
            show_link(env, &created)
        }
        User::ResetFactor { name } => {
            aegis_for_credentials(env).await?.reset_factor(&name).await?;
            note(format!("removed the second factor of `{name}`"));
            Ok(())
        }
        User::Import {
            file,
            dry_run,
            invite,
            send_email,
            encoding,
            realm,
            ignore_column,
        } => {
            let mut options = ImportOptions::default();
            options.dry_run = Some(dry_run);
            options.invite = Some(invite);
            options.send_email = Some(send_email);
            options.encoding = encoding;
            options.realm = realm;
            // The column headers are sent as one comma-separated list, so a comma within a header is replaced
            // by a space. The header still matches, because the server ignores punctuation in headers.
            let headers: Vec<_> = ignore_column
                .iter()
                .map(|header| header.replace(',', " "))
                .collect();
            if !headers.is_empty() {
                options.ignore_columns = Some(headers.join(","));
            }
            transfer::import(env, &file, &options).await
        }
        User::Export { file, credentials } => transfer::export(env, &file, credentials).await,
        User::Attributes { name, set, unset } => attributes(env, &name, set, &unset).await,
    }
}

fn read_password_change(from_stdin: bool) -> Result<PasswordChange> {
    let invalid_argument = |message, hint| Err(fail(ErrorKind::InvalidArgument, message, hint));
    if from_stdin {
        let input = secret_from_stdin()?;
        let lines: Vec<&str> = input.lines().collect();
        return match lines[..] {
            [old, new] => Ok(PasswordChange {
                old_password: old.to_owned(),
                new_password: new.to_owned(),
            }),
            _ => invalid_argument(
                "standard input must have two lines",
                "give the current password, then the new one",
            ),
        };
    }
    if !prompt::has_terminal() {
        return invalid_argument(
            "there is no terminal to ask for the passwords",
            "add --password-stdin",
        );
    }

    let change = PasswordChange {
        old_password: prompt::password("Current password")?,
        new_password: prompt::password("New password")?,
    };
    if prompt::password("New password again")? != change.new_password {
        return invalid_argument("the two new passwords differ", "repeat the command");
    }
    Ok(change)
}

pub(super) async fn profile(env: &Env, command: Profile) -> Result<()> {
    match command {
        Profile::Show => show(env, &env.context.aegis().await?.profile().await?),
        Profile::Update(fields) => {
            let mut change = ProfileUpdate::default();
            change.display_name = fields.display_name;
            change.given_name = fields.given_name;
            change.family_name = fields.family_name;
            change.email = fields.email;
            let aegis = if change.email.is_some() {
                aegis_for_credentials(env).await?
            } else {
                env.context.aegis().await?
            };
            let user = aegis.update_profile(&change).await?;
            if let Some(email) = &change.email {
                note(format!(
                    "open the link that was sent to {email} to confirm the address"
                ));
            }
            show(env, &user)
        }
        Profile::ChangePassword { password_stdin } => {
            let change = read_password_change(password_stdin)?;
            env.context.aegis().await?.change_password(&change).await?;
            note("changed the password and ended all sessions; sign in again with `hearth login`");
            Ok(())
        }
    }
}

pub(super) async fn ssh_key(env: &Env, command: SshKey) -> Result<()> {
    match command {
        SshKey::List(owner) => {
            let aegis = env.context.aegis().await?;
            env.out.list(&aegis.ssh_keys(owner.user.as_deref()).await?)
        }
        SshKey::Add { file, owner } => {
            let lines = guest_data::ssh_keys(&[file])?;
            let mut added = Vec::new();
            let aegis = aegis_for_credentials(env).await?;
            for (index, line) in lines.into_iter().enumerate() {
                let mut request = NewSshKey::default();
                request.public_key = line;
                // Each request needs an idempotency key of its own.
                let client = client_for_step(env, &aegis, &index.to_string());
                added.push(client.add_ssh_key(owner.user.as_deref(), &request).await?);
            }
            env.out.list(&added)
        }
        SshKey::Delete { fingerprint, owner } => {
            env.context
                .aegis()
                .await?
                .delete_ssh_key(owner.user.as_deref(), &fingerprint)
                .await?;
            note(format!("deleted the SSH key {fingerprint}"));
            Ok(())
        }
    }
}

/// Returns the SSH keys in the caller's profile, to install in a new VM. Returns no keys if they cannot be
/// read.
pub(crate) async fn profile_ssh_keys(env: &Env) -> Vec<String> {
    let fetch = async {
        let aegis = env.context.aegis().await?;
        let other_user = None;
        anyhow::Ok(aegis.ssh_keys(other_user).await?)
    };
    match tokio::time::timeout(PROFILE_KEYS_TIMEOUT, fetch).await {
        Ok(Ok(keys)) => {
            if !keys.is_empty() {
                note(format!(
                    "using the SSH keys of your profile ({}); --no-ssh-keys leaves them out",
                    keys.len()
                ));
            }
            keys.into_iter().map(|key| key.public_key).collect()
        }
        // Neither case needs a warning: an older server has no profiles, and an expired session is reported
        // by the request that creates the VM.
        Ok(Err(error))
            if matches!(
                kind(&error),
                Some(ErrorKind::NotFound | ErrorKind::Unauthenticated)
            ) =>
        {
            Vec::new()
        }
        // Any other error, or the timeout.
        _ => {
            note("warning: cannot read the SSH keys of your profile; the VM gets none");
            Vec::new()
        }
    }
}

/// Restores administrator access for the user `name`. This needs no session, because the keys in the node's
/// data directory authorize it.
pub(super) async fn recover_administrator(env: &Env, name: &str, password_stdin: bool) -> Result<()> {
    let layout = Layout::load(&data_dir(&env.global))?;
    let mut change = UserUpdate::default();
    if password_stdin {
        change.password = Some(secret_from_stdin()?);
    }
    let aegis = crate::cluster::operator::aegis(&layout)?;
    let link = aegis.recover_administrator(name).await?;
    note(format!(
        "`{name}` is an administrator; the old password, second factors, sessions and API keys are gone"
    ));
    if !password_stdin {
        return show_link(env, &link);
    }
    env.out.list(&[aegis.update_user(name, &change).await?])
}

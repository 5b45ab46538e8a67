//! Selects the certificate for each connection: the operator's certificate for the names that it covers, and
//! otherwise the one from the cluster CA.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use hearth_service::tls::{ClientAuth, Identity, RELOAD_CHECK_INTERVAL};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::certificate::{CertificateFiles, covers};

/// The operator's certificate. Its files are reloaded on use, at most once per [`RELOAD_CHECK_INTERVAL`].
#[derive(Debug)]
pub(crate) struct PublicCertificate {
    files: CertificateFiles,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    checked_at: Option<Instant>,
    current: Option<Arc<CertifiedKey>>,
    /// The error of the last load, if it failed. Each distinct error is logged once.
    error: Option<String>,
}

impl PublicCertificate {
    pub(crate) fn new(files: CertificateFiles) -> Self {
        let certificate = Self {
            files,
            state: Mutex::default(),
        };
        // The first access loads the files, so that an error is logged at startup.
        drop(certificate.fresh_state());
        certificate
    }

    /// Returns the load error if no certificate has been loaded since startup.
    pub(crate) fn problem(&self) -> Option<String> {
        let state = self.fresh_state();
        if state.current.is_some() {
            return None;
        }
        state.error.clone()
    }

    /// Locks the state, and first reloads the files if the last check is too old.
    fn fresh_state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state
            .checked_at
            .is_none_or(|at| at.elapsed() >= RELOAD_CHECK_INTERVAL)
        {
            self.reload(&mut state);
        }
        state
    }

    fn reload(&self, state: &mut State) {
        state.checked_at = Some(Instant::now());
        match self.files.load() {
            Ok(pair) => {
                if state.current.as_ref().is_none_or(|old| old.cert != pair.cert) {
                    tracing::info!(file = %self.files.certificate.display(), "loaded the public certificate");
                }
                state.current = Some(Arc::new(pair));
                state.error = None;
            }
            Err(error) => {
                let error = error.to_string();
                if state.error.as_ref() != Some(&error) {
                    tracing::error!(
                        error,
                        "cannot load the public certificate; keeping the one in use"
                    );
                }
                state.error = Some(error);
            }
        }
    }
}

#[derive(Debug)]
struct Resolver {
    public: Option<Arc<PublicCertificate>>,
    identity: Identity,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let (Some(public), Some(name)) = (&self.public, hello.server_name())
            && let Some(pair) = public.fresh_state().current.clone()
            && pair.cert.first().is_some_and(|leaf| covers(leaf, name))
        {
            return Some(pair);
        }
        // Only the cluster certificate's resolver is used here, so the `ClientAuth` mode has no effect.
        self.identity
            .server_config(ClientAuth::Optional)
            .cert_resolver
            .resolve(hello)
    }
}

/// Builds the TLS configuration of the proxy's port. It requests no client certificate, because the proxy
/// could not forward one, and browsers would prompt for it.
pub(crate) fn server_config(
    identity: Identity,
    public: Option<Arc<PublicCertificate>>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Resolver { public, identity }));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificate::tests::{NAME, issue, write};

    #[test]
    fn a_renewed_pair_replaces_the_old_one_and_a_bad_pair_does_not() {
        let directory = tempfile::tempdir().unwrap();
        let first = issue(NAME, 3000);
        let second = issue(NAME, 3000);
        // The certificate file is empty at startup.
        let public = PublicCertificate::new(write(directory.path(), "", &first.key));
        assert!(public.problem().unwrap().contains("no PEM certificate"));

        // Writes the files, makes the reload due, and returns the chain that is then served.
        let served_after = |certificate: &str, key: &str| {
            write(directory.path(), certificate, key);
            public.state.lock().unwrap().checked_at = Instant::now().checked_sub(RELOAD_CHECK_INTERVAL);
            assert_eq!(public.problem(), None);
            public.fresh_state().current.clone().unwrap().cert.clone()
        };
        let old = served_after(&first.certificate, &first.key);
        // The new certificate does not match the old key, so the old pair stays in use.
        assert_eq!(served_after(&second.certificate, &first.key), old);
        assert_ne!(served_after(&second.certificate, &second.key), old);
    }
}

//! The starting point of every HTTP client. Callers add their own timeouts.

use reqwest::ClientBuilder;
use reqwest::redirect::Policy;
use rustls::ClientConfig;

/// Returns a builder for servers on the internet. The client uses the environment's proxy, and follows
/// redirects.
pub fn internet() -> ClientBuilder {
    install_tls_provider();
    reqwest::Client::builder()
}

/// Returns a builder for clients that contact only the address that they are given. They use no proxy and
/// follow no redirect, so credentials cannot reach another host.
pub fn direct() -> ClientBuilder {
    internet().no_proxy().redirect(Policy::none())
}

/// Like [`direct`], with the trusted CAs and the client certificate of `tls`.
pub fn direct_with_tls(tls: &ClientConfig) -> ClientBuilder {
    let mut tls = tls.clone();
    // A configuration that is shared with gRPC offers HTTP/2, but these clients speak only HTTP/1.1.
    tls.alpn_protocols.clear();
    direct().tls_backend_preconfigured(tls)
}

/// Selects the cryptography for libraries that build their own TLS configuration.
pub fn install_tls_provider() {
    // This fails only if a provider is installed already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
}

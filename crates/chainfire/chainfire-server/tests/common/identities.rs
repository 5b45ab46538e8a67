//! Raw gRPC connections with one of the cluster's certificates.

use hearth_service::client::{ChannelOptions, channel};
use tonic::transport::Channel;

impl super::Cluster {
    /// A connection to `address` with the identity `path`.
    pub fn channel_as(&self, path: &str, address: &str) -> Channel {
        let identity = self.pki.identity(path);
        channel(address, Some(&identity), &ChannelOptions::default()).unwrap()
    }
}

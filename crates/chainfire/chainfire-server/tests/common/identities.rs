//! Raw gRPC connections with one of the cluster's certificates.

use hearth_service::client::{ChannelOptions, channel};
use hearth_service::tls::Identity;
use tonic::transport::Channel;

impl super::Cluster {
    /// A connection to `address` with the identity `path`.
    pub fn channel_as(&self, path: &str, address: &str) -> Channel {
        let identity = Identity::load(&self.leaf(path)).unwrap();
        channel(address, Some(&identity), &ChannelOptions::default()).unwrap()
    }
}

//! Extended DNS errors (RFC 8914), which tell a client why its query was refused or has failed.

/// The reason for an error response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtendedError {
    /// The server has not loaded its zones yet.
    NotReady,
    /// The client may not send this request.
    Prohibited,
    /// The name is in no zone that the client sees.
    NotAuthoritative,
    /// The query's class or type is not served.
    NotSupported,
    UpstreamUnreachable,
    UnresolvedAlias,
    /// A secondary zone has no records.
    ZoneExpired,
    UnusableKeys,
}

impl ExtendedError {
    pub(crate) fn info_code(self) -> u16 {
        match self {
            Self::NotReady => 14,
            Self::Prohibited => 18,
            Self::NotAuthoritative => 20,
            Self::NotSupported => 21,
            // No Reachable Authority
            Self::UpstreamUnreachable | Self::UnresolvedAlias => 22,
            // Invalid Data
            Self::ZoneExpired | Self::UnusableKeys => 24,
        }
    }

    /// Errors that any stranger can cause have no text, so that their responses amplify little.
    pub(crate) fn extra_text(self) -> &'static str {
        match self {
            Self::NotReady | Self::Prohibited | Self::NotAuthoritative | Self::NotSupported => "",
            Self::UpstreamUnreachable => "no upstream responded",
            Self::UnresolvedAlias => "ALIAS target not resolved",
            Self::ZoneExpired => "zone expired or not transferred",
            Self::UnusableKeys => "DNSSEC keys unusable",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ExternalTarget, QueryContext, Rtype, Snapshot, Transport, address_set::UNKNOWN_CLIENT,
        answer_with_context, forward::ForwardQuery, limits::MAX_UDP_REPLY,
    };

    const NSID_REQUEST: [u8; 4] = [0, 3, 0, 0];
    const NOT_READY_OPTION: [u8; 6] = [0, 15, 0, 2, 0, 14];

    #[test]
    fn options_are_left_out_when_they_do_not_fit() {
        let longest_name = [63, 63, 63, 61].map(|length| "x".repeat(length)).join(".");
        let mut query = ForwardQuery::new(longest_name.parse().unwrap(), Rtype::A).to_message([0; 2]);
        // The query ends with the length of its OPT record's data.
        query.pop();
        query.push(NSID_REQUEST.len() as u8);
        query.extend(NSID_REQUEST);

        let server_id = [b'i'; 128];
        for limit in 310..=512 {
            let context = QueryContext {
                transport: Transport::Udp,
                reserved_bytes: MAX_UDP_REPLY - limit,
                cookies: None,
                now_s: 0,
                may_sign: false,
                guest: None,
                client_address: UNKNOWN_CLIENT,
                server_id: Some(&server_id),
                may_recurse: false,
                prefetched: None,
                external_target: ExternalTarget::Unavailable,
            };
            let mut reply = Vec::new();
            let answer = answer_with_context(&Snapshot::small(), &query, &context, &mut reply);
            assert_eq!(answer.error, Some(ExtendedError::NotReady));
            assert!(reply.len() <= limit, "{limit}");

            // The reply repeats the query, with the identifier as the data of the NSID option.
            let size_with_id = query.len() + server_id.len();
            let has_id = reply.windows(server_id.len()).any(|bytes| bytes == server_id);
            assert_eq!(has_id, limit >= size_with_id, "{limit}");
            let has_room_for_error = !has_id || limit >= size_with_id + NOT_READY_OPTION.len();
            assert_eq!(reply.ends_with(&NOT_READY_OPTION), has_room_for_error, "{limit}");
        }
    }
}

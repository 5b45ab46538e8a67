//! `RawChecksum`: the XOR of the CRC-64 of every key and value in some ranges, as TiKV computes it.

use crc::{CRC_64_XZ, Crc};
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::access::Access;
use flaredb_core::keys::{Mode, PREFIX_BYTES};
use tonic::Status;

use crate::raw;
use crate::response_size;
use crate::store::{Refusal, Store};
use crate::version1::is_v1;

static CRC: Crc<u64> = Crc::<u64>::new(&CRC_64_XZ);

/// Computes the checksum over the parts of the requested ranges that are in the request's region. Keys are
/// hashed as the client sees them: with their keyspace prefix in API V2, and without it in V1.
pub(crate) async fn checksum(
    store: &Store,
    access: &Access,
    request: kv::RawChecksumRequest,
) -> Result<kv::RawChecksumResponse, Refusal> {
    if request.algorithm != i32::from(kv::ChecksumAlgorithm::Crc64Xor) {
        return Err(Status::invalid_argument("unknown checksum algorithm; use Crc64_Xor").into());
    }
    raw::check_ranges(&request.ranges)?;
    let context = request.context.as_ref();
    let prefix_len = if is_v1(context) { PREFIX_BYTES } else { 0 };
    let view = store.read_view(context, access, Mode::Raw).await?;
    response_size::scan(store, view, move |store, view| {
        let mut total = kv::RawChecksumResponse::default();
        let reverse = false;
        for range in &request.ranges {
            for pair in raw::live_pairs(store, view, &range.start_key, &range.end_key, reverse)? {
                let (key, value) = pair?;
                let key = key.get(prefix_len..).unwrap_or_default();
                let mut digest = CRC.digest();
                digest.update(key);
                digest.update(&value);
                total.checksum ^= digest.finalize();
                total.total_kvs += 1;
                total.total_bytes += (key.len() + value.len()) as u64;
            }
        }
        Ok(total)
    })
    .await
}

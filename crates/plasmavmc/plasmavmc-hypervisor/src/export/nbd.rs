//! An NBD client for QEMU's server: fixed newstyle negotiation, structured replies, block status, writes and trim.
//!
//! Several reads can be in flight. Any other request needs an idle connection. The protocol is specified in
//! the NBD project's `doc/proto.md`.

use std::collections::BTreeMap;
use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

const NBD_MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const OPTION_REPLY_MAGIC: u64 = 0x3_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_REPLY_MAGIC: u32 = 0x668e_33ef;

// Negotiation: the client's flag and options, and the types of the server's replies to an option.
const FLAG_FIXED_NEWSTYLE: u32 = 1;
const OPT_GO: u32 = 7;
const OPT_STRUCTURED_REPLY: u32 = 8;
const OPT_SET_META_CONTEXT: u32 = 10;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
const REP_META_CONTEXT: u32 = 4;
const REP_ERROR_BIT: u32 = 1 << 31;
const INFO_EXPORT: u16 = 0;

// Transmission: the commands, and the flag and types of the chunks of a structured reply.
const CMD_READ: u16 = 0;
const CMD_WRITE: u16 = 1;
const CMD_FLUSH: u16 = 3;
const CMD_TRIM: u16 = 4;
const CMD_BLOCK_STATUS: u16 = 7;
const NO_FLAGS: u16 = 0;
/// Asks for a read's data in one chunk, without holes.
const CMD_FLAG_DONT_FRAGMENT: u16 = 1 << 2;
const REPLY_FLAG_DONE: u16 = 1;
const REPLY_NONE: u16 = 0;
const REPLY_DATA: u16 = 1;
const REPLY_BLOCK_STATUS: u16 = 5;
const REPLY_ERROR_BIT: u16 = 1 << 15;

const MAX_OPTION_REPLIES: usize = 16;
/// The largest accepted payload, enough for a million status descriptors.
const MAX_PAYLOAD_BYTES: u32 = 9 << 20;

/// One range of a block status reply. It starts where the previous range ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct Descriptor {
    pub(super) length: u32,
    /// The meaning of the flags depends on the metadata context.
    pub(super) flags: u32,
}

#[derive(Debug)]
pub(super) struct Client {
    stream: BufReader<UnixStream>,
    pub(super) size_bytes: u64,
    /// The length of each read in flight, by its offset.
    pending_reads: BTreeMap<u64, u32>,
}

/// The header of a reply, or of one chunk of a structured reply.
struct ReplyHeader {
    kind: u16,
    is_last: bool,
    /// The offset of the request, which this client uses as the cookie.
    request_offset: u64,
    payload_bytes: u32,
}

pub(super) fn protocol_error(detail: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("NBD: {detail}"))
}

/// Splits `N` bytes off the front.
fn take<const N: usize>(bytes: &mut &[u8]) -> io::Result<[u8; N]> {
    let (head, rest) = bytes
        .split_first_chunk()
        .ok_or_else(|| protocol_error("short reply"))?;
    *bytes = rest;
    Ok(*head)
}

fn length_prefixed(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes(), bytes].concat()
}

impl Client {
    /// Opens an export. `context` is the metadata context that [`Self::block_status`] reports.
    pub(super) async fn open(stream: UnixStream, export: &str, context: Option<&str>) -> io::Result<Self> {
        let mut client = Self {
            stream: BufReader::new(stream),
            size_bytes: 0,
            pending_reads: BTreeMap::new(),
        };
        client.handshake().await?;
        client
            .negotiate_option(OPT_STRUCTURED_REPLY, &[], REP_ACK)
            .await?;

        if let Some(context) = context {
            client.select_context(export, context).await?;
        }
        client.size_bytes = client.open_export(export).await?;
        Ok(client)
    }

    async fn handshake(&mut self) -> io::Result<()> {
        let stream = &mut self.stream;
        let magic = stream.read_u64().await?;
        let option_magic = stream.read_u64().await?;
        if magic != NBD_MAGIC || option_magic != OPTION_MAGIC {
            return Err(protocol_error("not a newstyle server"));
        }
        let _handshake_flags = stream.read_u16().await?;
        stream.write_u32(FLAG_FIXED_NEWSTYLE).await?;
        Ok(())
    }

    async fn select_context(&mut self, export: &str, context: &str) -> io::Result<()> {
        let context_count = 1_u32;
        let mut request = length_prefixed(export.as_bytes());
        request.extend(context_count.to_be_bytes());
        request.extend(length_prefixed(context.as_bytes()));
        // Each reply is a 4-byte ID followed by the context's name.
        let granted = self
            .negotiate_option(OPT_SET_META_CONTEXT, &request, REP_META_CONTEXT)
            .await?;
        match granted.as_slice() {
            [reply] if reply.get(4..) == Some(context.as_bytes()) => Ok(()),
            _ => Err(protocol_error(&format!("no metadata context `{context}`"))),
        }
    }

    /// Ends the negotiation, and returns the export's size in bytes.
    async fn open_export(&mut self, export: &str) -> io::Result<u64> {
        let optional_info_count = 0_u16;
        let mut request = length_prefixed(export.as_bytes());
        request.extend(optional_info_count.to_be_bytes());
        let infos = self.negotiate_option(OPT_GO, &request, REP_INFO).await?;
        let info = infos
            .iter()
            .find_map(|info| info.strip_prefix(&INFO_EXPORT.to_be_bytes()));
        let mut info = info.ok_or_else(|| protocol_error("the export has no size"))?;
        Ok(u64::from_be_bytes(take(&mut info)?))
    }

    /// Sends an option and returns the payloads of all replies of the expected type.
    async fn negotiate_option(
        &mut self,
        option: u32,
        data: &[u8],
        expected_kind: u32,
    ) -> io::Result<Vec<Vec<u8>>> {
        let request = [
            &OPTION_MAGIC.to_be_bytes()[..],
            &option.to_be_bytes(),
            &length_prefixed(data),
        ]
        .concat();
        self.stream.write_all(&request).await?;
        let mut replies = Vec::new();
        while replies.len() < MAX_OPTION_REPLIES {
            let magic = self.stream.read_u64().await?;
            let answered_option = self.stream.read_u32().await?;
            if magic != OPTION_REPLY_MAGIC || answered_option != option {
                return Err(protocol_error("unexpected option reply"));
            }
            let kind = self.stream.read_u32().await?;
            let payload_bytes = self.stream.read_u32().await?;
            let payload = self.read_payload(payload_bytes).await?;
            match kind {
                REP_ACK => return Ok(replies),
                _ if kind == expected_kind => replies.push(payload),
                _ if kind & REP_ERROR_BIT != 0 => {
                    return Err(protocol_error(&String::from_utf8_lossy(&payload)));
                }
                _ => return Err(protocol_error("unknown option reply")),
            }
        }
        Err(protocol_error("too many option replies"))
    }

    /// Reads exactly `length` bytes into a new buffer, which is not initialized first.
    async fn read_payload(&mut self, length: u32) -> io::Result<Vec<u8>> {
        if length > MAX_PAYLOAD_BYTES {
            return Err(protocol_error("oversized reply"));
        }
        let mut payload = Vec::with_capacity(length as usize);
        let mut remainder = (&mut self.stream).take(length.into());
        while remainder.limit() > 0 {
            if remainder.read_buf(&mut payload).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(payload)
    }

    async fn send_request(&mut self, command: u16, flags: u16, offset: u64, length: u32) -> io::Result<()> {
        let cookie = offset;
        let request = [
            &REQUEST_MAGIC.to_be_bytes()[..],
            &flags.to_be_bytes(),
            &command.to_be_bytes(),
            &cookie.to_be_bytes(),
            &offset.to_be_bytes(),
            &length.to_be_bytes(),
        ];
        self.stream.write_all(&request.concat()).await
    }

    /// Reads the next header, and fails if it reports an error. The caller reads the payload.
    async fn read_reply_header(&mut self) -> io::Result<ReplyHeader> {
        match self.stream.read_u32().await? {
            STRUCTURED_REPLY_MAGIC => self.read_structured_header().await,
            SIMPLE_REPLY_MAGIC => self.read_simple_header().await,
            _ => Err(protocol_error("not a reply")),
        }
    }

    async fn read_simple_header(&mut self) -> io::Result<ReplyHeader> {
        let errno = self.stream.read_i32().await?;
        let request_offset = self.stream.read_u64().await?;
        if errno != 0 {
            return Err(io::Error::from_raw_os_error(errno));
        }
        Ok(ReplyHeader {
            kind: REPLY_NONE,
            is_last: true,
            request_offset,
            payload_bytes: 0,
        })
    }

    async fn read_structured_header(&mut self) -> io::Result<ReplyHeader> {
        let flags = self.stream.read_u16().await?;
        let kind = self.stream.read_u16().await?;
        let request_offset = self.stream.read_u64().await?;
        let payload_bytes = self.stream.read_u32().await?;
        // The payload of an error starts with an errno.
        if kind & REPLY_ERROR_BIT != 0 {
            let payload = self.read_payload(payload_bytes).await?;
            let errno = i32::from_be_bytes(take(&mut payload.as_slice())?);
            return Err(io::Error::from_raw_os_error(errno));
        }
        Ok(ReplyHeader {
            kind,
            is_last: flags & REPLY_FLAG_DONE != 0,
            request_offset,
            payload_bytes,
        })
    }

    /// Requests a range. [`Self::finish_read`] receives the data.
    pub(super) async fn start_read(&mut self, offset: u64, length: u32) -> io::Result<()> {
        self.pending_reads.insert(offset, length);
        // Without the flag, QEMU would look for holes first. That lookup can wrongly report a hole while the
        // guest zeroes the range.
        self.send_request(CMD_READ, CMD_FLAG_DONT_FRAGMENT, offset, length)
            .await
    }

    /// Returns the offset and the data of the read that the server answers next, which need not be the oldest.
    pub(super) async fn finish_read(&mut self) -> io::Result<(u64, Vec<u8>)> {
        let mismatch_error = || protocol_error("a reply does not fit the read");
        let header = self.read_reply_header().await?;
        let offset = header.request_offset;
        let length = self.pending_reads.remove(&offset).ok_or_else(mismatch_error)?;
        // The payload is an 8-byte offset on the disk, followed by the data.
        let is_whole = header.kind == REPLY_DATA && header.is_last && header.payload_bytes == 8 + length;
        if !is_whole || self.stream.read_u64().await? != offset {
            return Err(mismatch_error());
        }
        Ok((offset, self.read_payload(length).await?))
    }

    pub(super) async fn trim(&mut self, offset: u64, length: u32) -> io::Result<()> {
        self.send_request(CMD_TRIM, NO_FLAGS, offset, length).await?;
        self.read_empty_reply().await
    }

    pub(super) async fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        let length = u32::try_from(data.len()).map_err(io::Error::other)?;
        self.send_request(CMD_WRITE, NO_FLAGS, offset, length).await?;
        self.stream.write_all(data).await?;
        self.read_empty_reply().await
    }

    pub(super) async fn flush(&mut self) -> io::Result<()> {
        self.send_request(CMD_FLUSH, NO_FLAGS, 0, 0).await?;
        self.read_empty_reply().await
    }

    async fn read_empty_reply(&mut self) -> io::Result<()> {
        let header = self.read_reply_header().await?;
        if header.kind != REPLY_NONE || !header.is_last {
            return Err(protocol_error("a reply does not fit the request"));
        }
        Ok(())
    }

    /// Returns the block status descriptors from `offset` on. They may cover less than `length`.
    pub(super) async fn block_status(&mut self, offset: u64, length: u32) -> io::Result<Vec<Descriptor>> {
        self.send_request(CMD_BLOCK_STATUS, NO_FLAGS, offset, length)
            .await?;
        let mut descriptors = Vec::new();
        loop {
            let header = self.read_reply_header().await?;
            let payload = self.read_payload(header.payload_bytes).await?;
            if header.kind == REPLY_BLOCK_STATUS {
                let mut payload = payload.as_slice();
                let _context_id: [u8; 4] = take(&mut payload)?;
                while !payload.is_empty() {
                    let length = u32::from_be_bytes(take(&mut payload)?);
                    let flags = u32::from_be_bytes(take(&mut payload)?);
                    descriptors.push(Descriptor { length, flags });
                }
            }
            if header.is_last {
                return Ok(descriptors);
            }
        }
    }
}

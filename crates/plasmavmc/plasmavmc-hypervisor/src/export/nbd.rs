//! A read-only NBD client for QEMU's server: fixed newstyle negotiation, structured replies, block status.
//!
//! One request is in flight at a time. The protocol is specified in the NBD project's `doc/proto.md`.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

const NBD_MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const OPTION_REPLY_MAGIC: u64 = 0x3_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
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
const CMD_BLOCK_STATUS: u16 = 7;
const REPLY_FLAG_DONE: u16 = 1;
const REPLY_NONE: u16 = 0;
const REPLY_DATA: u16 = 1;
const REPLY_HOLE: u16 = 2;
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
    /// The server's ids of the metadata contexts, in the order in which they were requested.
    context_ids: Vec<u32>,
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

/// Returns the part of `buffer` for the `length` bytes at the disk offset `offset`, or `None` if they lie
/// outside of the buffer. `buffer` starts at the disk offset `buffer_offset`.
fn buffer_part(buffer: &mut [u8], buffer_offset: u64, offset: u64, length: usize) -> Option<&mut [u8]> {
    let start = usize::try_from(offset.checked_sub(buffer_offset)?).ok()?;
    buffer.get_mut(start..)?.get_mut(..length)
}

impl Client {
    /// Opens an export with the given metadata contexts. Fails unless the server supports all of them.
    pub(super) async fn open(stream: UnixStream, export: &str, contexts: &[String]) -> io::Result<Self> {
        let mut client = Self {
            stream: BufReader::new(stream),
            size_bytes: 0,
            context_ids: Vec::new(),
        };
        client.handshake().await?;
        client
            .negotiate_option(OPT_STRUCTURED_REPLY, &[], REP_ACK)
            .await?;

        client.select_contexts(export, contexts).await?;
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

    /// Requests the metadata contexts, and stores the IDs that the server gives them.
    async fn select_contexts(&mut self, export: &str, contexts: &[String]) -> io::Result<()> {
        let mut request = length_prefixed(export.as_bytes());
        request.extend(u32::try_from(contexts.len()).unwrap_or(0).to_be_bytes());
        request.extend(contexts.iter().flat_map(|name| length_prefixed(name.as_bytes())));
        // Each reply is a 4-byte ID followed by the context's name.
        let granted = self
            .negotiate_option(OPT_SET_META_CONTEXT, &request, REP_META_CONTEXT)
            .await?;
        for name in contexts {
            let reply = granted
                .iter()
                .find(|reply| reply.get(4..) == Some(name.as_bytes()));
            let reply = reply.ok_or_else(|| protocol_error(&format!("no metadata context `{name}`")))?;
            let id = u32::from_be_bytes(take(&mut reply.as_slice())?);
            self.context_ids.push(id);
        }
        Ok(())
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
            let payload = self.read_payload().await?;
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

    async fn read_payload(&mut self) -> io::Result<Vec<u8>> {
        let length = self.stream.read_u32().await?;
        if length > MAX_PAYLOAD_BYTES {
            return Err(protocol_error("oversized reply"));
        }
        let mut payload = vec![0; length as usize];
        self.stream.read_exact(&mut payload).await?;
        Ok(payload)
    }

    async fn send_request(&mut self, command: u16, offset: u64, length: u32) -> io::Result<()> {
        let request = [
            &REQUEST_MAGIC.to_be_bytes()[..],
            &[0, 0], // command flags
            &command.to_be_bytes(),
            &[0; 8], // cookie, which a single request in flight does not need
            &offset.to_be_bytes(),
            &length.to_be_bytes(),
        ];
        self.stream.write_all(&request.concat()).await
    }

    /// Reads the header of the next reply chunk, and returns its type and whether it is the last. The caller
    /// reads the payload.
    async fn read_reply_header(&mut self) -> io::Result<(u16, bool)> {
        if self.stream.read_u32().await? != STRUCTURED_REPLY_MAGIC {
            return Err(protocol_error("not a structured reply"));
        }
        let flags = self.stream.read_u16().await?;
        let kind = self.stream.read_u16().await?;
        let _cookie = self.stream.read_u64().await?;
        // The payload of an error starts with an errno.
        if kind & REPLY_ERROR_BIT != 0 {
            let payload = self.read_payload().await?;
            let code = i32::from_be_bytes(take(&mut payload.as_slice())?);
            return Err(io::Error::from_raw_os_error(code));
        }
        Ok((kind, flags & REPLY_FLAG_DONE != 0))
    }

    pub(super) async fn read(&mut self, offset: u64, length: u32) -> io::Result<Vec<u8>> {
        self.send_request(CMD_READ, offset, length).await?;
        let mut data = vec![0; length as usize];
        let mut received_bytes = 0;
        let mismatch_error = || protocol_error("a reply does not fit the read");
        loop {
            let (kind, done) = self.read_reply_header().await?;
            let payload_bytes = self.stream.read_u32().await? as usize;
            match (kind, payload_bytes) {
                (REPLY_NONE, 0) => {}
                // An 8-byte offset on the disk, followed by the data.
                (REPLY_DATA, 8..) => {
                    let chunk_offset = self.stream.read_u64().await?;
                    let target = buffer_part(&mut data, offset, chunk_offset, payload_bytes - 8)
                        .ok_or_else(mismatch_error)?;
                    received_bytes += self.stream.read_exact(target).await?;
                }
                // An 8-byte offset and a 4-byte length. The buffer is already zeroed.
                (REPLY_HOLE, 12) => {
                    let _hole_offset = self.stream.read_u64().await?;
                    received_bytes += self.stream.read_u32().await? as usize;
                }
                _ => return Err(mismatch_error()),
            }
            if done {
                if received_bytes != data.len() {
                    return Err(protocol_error("a read was answered incompletely"));
                }
                return Ok(data);
            }
        }
    }

    /// Returns the block status descriptors from `offset` on, for each context. They may cover less than
    /// `length`.
    pub(super) async fn block_status(
        &mut self,
        offset: u64,
        length: u32,
    ) -> io::Result<Vec<Vec<Descriptor>>> {
        self.send_request(CMD_BLOCK_STATUS, offset, length).await?;
        let mut by_context = vec![Vec::new(); self.context_ids.len()];
        loop {
            let (kind, done) = self.read_reply_header().await?;
            let payload = self.read_payload().await?;
            if kind == REPLY_BLOCK_STATUS {
                // The payload is the context's ID, followed by the descriptors.
                let mut payload = payload.as_slice();
                let id = u32::from_be_bytes(take(&mut payload)?);
                let Some(index) = self.context_ids.iter().position(|context_id| *context_id == id) else {
                    return Err(protocol_error("unknown metadata context"));
                };
                while !payload.is_empty() {
                    let length = u32::from_be_bytes(take(&mut payload)?);
                    let flags = u32::from_be_bytes(take(&mut payload)?);
                    by_context[index].push(Descriptor { length, flags });
                }
            }
            if done {
                return Ok(by_context);
            }
        }
    }
}

//! Hot path. Memory formats of descriptors, item tables and response tables. Numbers are little-endian.
//!
//! A **descriptor** has 64 bytes and fills one slot of a ring. Each descriptor contains its kind (bytes 0..2), the
//! generation of its channel (4..8) and the number of a batch (8..16). The other fields depend on the kind, and unused
//! bytes are zero:
//!
//! | Kind             | 2..4 | 16..28                      | 28..40          | 40..44    | 48..56      |
//! |------------------|------|-----------------------------|-----------------|-----------|-------------|
//! | 1 `Batch`        |      | item table                  | response memory | items     |             |
//! | 2 `Grant`        |      | response memory             |                 |           |             |
//! | 3 `AllocFailed`  |      |                             |                 |           | bytes       |
//! | 17 `Responses`   |      | response table and payloads |                 | responses | nanoseconds |
//! | 18 `Alloc`       |      |                             |                 |           | bytes       |
//! | 19 `Fail`        | code |                             |                 | item      | nanoseconds |
//! | 20 `Hold`        |      |                             |                 |           |             |
//! | 21 `Release`     |      |                             |                 |           |             |
//! | 22 `Begin`       |      |                             |                 | items     | nanoseconds |
//! | 23 `Join`        |      |                             |                 | items     |             |
//! | 24 `SetAside`    |      |                             |                 |           |             |
//!
//! Memory is described by a **region**: segment, offset and length, 4 bytes each.
//!
//! An **item table** starts at a multiple of 8 bytes. It has a row of 48 bytes for each item of a batch:
//!
//! | Bytes  | Name      | Meaning                                                                                 |
//! |--------|-----------|-----------------------------------------------------------------------------------------|
//! | 0..12  | payload   | region                                                                                  |
//! | 12..16 | flags     | [`ITEM_INGRESS`], [`ITEM_EGRESS`], [`ITEM_ALONE`], [`ITEM_MOVABLE`], [`ITEM_LATE`]      |
//! | 16..24 | deadline  | on the clock of [`crate::now_micros`]; zero: none. The agent may change it later        |
//! | 24..32 | request   | ID of the request                                                                       |
//! | 32..36 | cancelled | not zero if the response is no longer needed. The agent may set it later                |
//! | 36..48 | headers   | region of the client headers for the worker; length zero: none                          |
//!
//! If the agent changes the table of a batch that a worker already has, it uses atomics. Workers never write to item
//! tables.
//!
//! A **response table** has a row of 16 bytes for each response: item (4 bytes), code (2), flags (2; bit 0: last
//! response of the item), offset of the payload from the start of the table (4), length of the payload (4).

use crate::turn::TurnReport;

/// Flag of an item that comes directly from a client. The worker decodes it with `deserialize`.
pub const ITEM_INGRESS: u32 = 1;
/// Flag of an item whose response goes directly to a client. The worker encodes the response with `serialize`.
pub const ITEM_EGRESS: u32 = 2;
/// Flag of an item that may have ended another worker. It shares no call of `forward` with other batches.
pub const ITEM_ALONE: u32 = 4;
/// Flag of an item that the worker may give back if it is a long list that would wait behind others.
pub const ITEM_MOVABLE: u32 = 8;
/// Flag of an item for a worker that is replaced after its earlier lists. A long list is left for the successor.
pub const ITEM_LATE: u32 = 16;
/// Flag of a request with a connection whose header with the name of the API key does not come from a client.
pub const ITEM_KEY_NAME: u32 = 32;
/// The flags from this bit on are the number of the item's route, counted from one. Zero for a call.
pub const ITEM_ROUTE_SHIFT: u32 = 16;

pub(crate) const DESCRIPTOR_BYTES: usize = 64;
pub(crate) const ITEM_ENTRY_BYTES: usize = 48;
/// Positions of two fields in a row of an item table.
pub(crate) const ITEM_DEADLINE_OFFSET: usize = 16;
pub(crate) const ITEM_CANCELLED_OFFSET: usize = 32;
pub(crate) const RESPONSE_ENTRY_BYTES: usize = 16;
/// Payloads start at multiples of this, so that Python can use arrays in them without a copy.
pub(crate) const PAYLOAD_ALIGN: usize = 64;

const LAST_FLAG: u16 = 1;

/// The content of a slot.
pub(crate) type Words = [u64; DESCRIPTOR_BYTES / 8];

/// A range of bytes in the arena. All processes use the same numbers for segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Region {
    pub(crate) segment: u32,
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

/// A decoded slot. Its numbers must be checked before use, because a faulty process can write anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Descriptor {
    pub(crate) generation: u32,
    pub(crate) batch: u64,
    pub(crate) body: Body,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Body {
    /// From the agent: a batch to run.
    Batch {
        items: u32,
        table: Region,
        response_memory: Region,
    },
    /// From the agent: the memory that the worker requested with `Alloc`. It replaces the previous response memory of
    /// the batch, which the worker must not use any longer.
    Grant { response_memory: Region },
    /// From the agent: the arena is too full for an `Alloc` of this size.
    AllocFailed { bytes: u64 },
    /// From the worker: responses to some items of a batch.
    Responses { count: u32, region: Region, nanos: u64 },
    /// From the worker: a request for response memory of this size, because the current one is too small.
    Alloc { bytes: u64 },
    /// From the worker: the last response to one item, which is an error without a payload.
    Fail { item: u32, code: u16, nanos: u64 },
    /// From the worker, before the last response of the batch: it will use payloads of the batch until `Release`.
    Hold,
    /// From the worker: it no longer uses payloads of this batch.
    Release,
    /// From the worker, if it switches between batches.
    Turn(TurnReport),
}

const BATCH: u16 = 1;
const GRANT: u16 = 2;
const ALLOC_FAILED: u16 = 3;
const RESPONSES: u16 = 17;
const ALLOC: u16 = 18;
const FAIL: u16 = 19;
const HOLD: u16 = 20;
const RELEASE: u16 = 21;
const BEGIN: u16 = 22;
const JOIN: u16 = 23;
const SET_ASIDE: u16 = 24;

impl Descriptor {
    pub(crate) fn encode(&self) -> Words {
        let mut bytes = [0; DESCRIPTOR_BYTES];
        put_u32(&mut bytes, 4, self.generation);
        put_u64(&mut bytes, 8, self.batch);
        let kind = match self.body {
            Body::Batch {
                items,
                table,
                response_memory,
            } => {
                put_region(&mut bytes, 16, table);
                put_region(&mut bytes, 28, response_memory);
                put_u32(&mut bytes, 40, items);
                BATCH
            }
            Body::Grant { response_memory } => {
                put_region(&mut bytes, 16, response_memory);
                GRANT
            }
            Body::AllocFailed { bytes: requested } => {
                put_u64(&mut bytes, 48, requested);
                ALLOC_FAILED
            }
            Body::Responses { count, region, nanos } => {
                put_region(&mut bytes, 16, region);
                put_u32(&mut bytes, 40, count);
                put_u64(&mut bytes, 48, nanos);
                RESPONSES
            }
            Body::Alloc { bytes: requested } => {
                put_u64(&mut bytes, 48, requested);
                ALLOC
            }
            Body::Fail { item, code, nanos } => {
                put_u16(&mut bytes, 2, code);
                put_u32(&mut bytes, 40, item);
                put_u64(&mut bytes, 48, nanos);
                FAIL
            }
            Body::Hold => HOLD,
            Body::Release => RELEASE,
            Body::Turn(TurnReport::Begin {
                items,
                previous_nanos,
            }) => {
                put_u32(&mut bytes, 40, items);
                put_u64(&mut bytes, 48, previous_nanos);
                BEGIN
            }
            Body::Turn(TurnReport::Join { items }) => {
                put_u32(&mut bytes, 40, items);
                JOIN
            }
            Body::Turn(TurnReport::SetAside) => SET_ASIDE,
        };
        put_u16(&mut bytes, 0, kind);
        words_of(&bytes)
    }

    /// Returns `None` if the kind is unknown.
    pub(crate) fn decode(words: &Words) -> Option<Self> {
        let bytes = bytes_of(words);
        let number = u64_at(&bytes, 48);
        let body = match u16_at(&bytes, 0) {
            BATCH => Body::Batch {
                items: u32_at(&bytes, 40),
                table: region_at(&bytes, 16),
                response_memory: region_at(&bytes, 28),
            },
            GRANT => Body::Grant {
                response_memory: region_at(&bytes, 16),
            },
            ALLOC_FAILED => Body::AllocFailed { bytes: number },
            RESPONSES => Body::Responses {
                count: u32_at(&bytes, 40),
                region: region_at(&bytes, 16),
                nanos: number,
            },
            ALLOC => Body::Alloc { bytes: number },
            FAIL => Body::Fail {
                item: u32_at(&bytes, 40),
                code: u16_at(&bytes, 2),
                nanos: number,
            },
            HOLD => Body::Hold,
            RELEASE => Body::Release,
            BEGIN => Body::Turn(TurnReport::Begin {
                items: u32_at(&bytes, 40),
                previous_nanos: number,
            }),
            JOIN => Body::Turn(TurnReport::Join {
                items: u32_at(&bytes, 40),
            }),
            SET_ASIDE => Body::Turn(TurnReport::SetAside),
            _ => return None,
        };
        Some(Self {
            generation: u32_at(&bytes, 4),
            batch: u64_at(&bytes, 8),
            body,
        })
    }
}

/// A row of an item table. `encode` returns a row that is not cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ItemEntry {
    pub(crate) payload: Region,
    pub(crate) flags: u32,
    pub(crate) deadline_micros: u64,
    pub(crate) request_id: u64,
    pub(crate) headers: Region,
}

impl ItemEntry {
    pub(crate) fn encode(&self) -> [u8; ITEM_ENTRY_BYTES] {
        let mut bytes = [0; ITEM_ENTRY_BYTES];
        put_region(&mut bytes, 0, self.payload);
        put_u32(&mut bytes, 12, self.flags);
        put_u64(&mut bytes, ITEM_DEADLINE_OFFSET, self.deadline_micros);
        put_u64(&mut bytes, 24, self.request_id);
        put_region(&mut bytes, 36, self.headers);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; ITEM_ENTRY_BYTES]) -> Self {
        Self {
            payload: region_at(bytes, 0),
            flags: u32_at(bytes, 12),
            deadline_micros: u64_at(bytes, ITEM_DEADLINE_OFFSET),
            request_id: u64_at(bytes, 24),
            headers: region_at(bytes, 36),
        }
    }
}

/// A row of a response table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResponseEntry {
    pub(crate) item: u32,
    pub(crate) code: u16,
    pub(crate) last: bool,
    /// Distance of the payload from the start of the table.
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

impl ResponseEntry {
    pub(crate) fn encode(&self) -> [u8; RESPONSE_ENTRY_BYTES] {
        let mut bytes = [0; RESPONSE_ENTRY_BYTES];
        put_u32(&mut bytes, 0, self.item);
        put_u16(&mut bytes, 4, self.code);
        put_u16(&mut bytes, 6, if self.last { LAST_FLAG } else { 0 });
        put_u32(&mut bytes, 8, self.offset);
        put_u32(&mut bytes, 12, self.len);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; RESPONSE_ENTRY_BYTES]) -> Self {
        Self {
            item: u32_at(bytes, 0),
            code: u16_at(bytes, 4),
            last: u16_at(bytes, 6) & LAST_FLAG != 0,
            offset: u32_at(bytes, 8),
            len: u32_at(bytes, 12),
        }
    }
}

/// Rounds an offset up to the next one at which a payload may start.
pub(crate) fn align(offset: usize) -> usize {
    offset.next_multiple_of(PAYLOAD_ALIGN)
}

fn words_of(bytes: &[u8; DESCRIPTOR_BYTES]) -> Words {
    std::array::from_fn(|word| u64::from_ne_bytes(array_at(bytes, word * 8)))
}

fn bytes_of(words: &Words) -> [u8; DESCRIPTOR_BYTES] {
    let mut bytes = [0; DESCRIPTOR_BYTES];
    for (chunk, word) in bytes.as_chunks_mut().0.iter_mut().zip(words) {
        *chunk = word.to_ne_bytes();
    }
    bytes
}

/// Returns `N` bytes from `offset`. All callers use offsets inside of their arrays.
fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[offset + index])
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(array_at(bytes, at))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

fn region_at(bytes: &[u8], at: usize) -> Region {
    Region {
        segment: u32_at(bytes, at),
        offset: u32_at(bytes, at + 4),
        len: u32_at(bytes, at + 8),
    }
}

fn put_u16(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_le_bytes());
}

fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

fn put_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

fn put_region(bytes: &mut [u8], at: usize, region: Region) {
    put_u32(bytes, at, region.segment);
    put_u32(bytes, at + 4, region.offset);
    put_u32(bytes, at + 8, region.len);
}

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn region() -> impl Strategy<Value = Region> {
        any::<(u32, u32, u32)>().prop_map(|(segment, offset, len)| Region { segment, offset, len })
    }

    fn body() -> impl Strategy<Value = Body> {
        prop_oneof![
            (any::<u32>(), region(), region()).prop_map(|(items, table, response_memory)| Body::Batch {
                items,
                table,
                response_memory
            }),
            region().prop_map(|response_memory| Body::Grant { response_memory }),
            any::<u64>().prop_map(|bytes| Body::AllocFailed { bytes }),
            (any::<u32>(), region(), any::<u64>()).prop_map(|(count, region, nanos)| Body::Responses {
                count,
                region,
                nanos
            }),
            any::<u64>().prop_map(|bytes| Body::Alloc { bytes }),
            any::<(u32, u16, u64)>().prop_map(|(item, code, nanos)| Body::Fail { item, code, nanos }),
            Just(Body::Hold),
            Just(Body::Release),
            any::<(u32, u64)>().prop_map(|(items, previous_nanos)| Body::Turn(TurnReport::Begin {
                items,
                previous_nanos
            })),
            any::<u32>().prop_map(|items| Body::Turn(TurnReport::Join { items })),
            Just(Body::Turn(TurnReport::SetAside)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(400))]

        #[test]
        fn descriptors_decode_to_the_encoded_value(generation: u32, batch: u64, body in body()) {
            let descriptor = Descriptor { generation, batch, body };
            prop_assert_eq!(Descriptor::decode(&descriptor.encode()), Some(descriptor));
        }

        #[test]
        fn table_rows_decode_to_the_encoded_value(
            payload in region(), headers in region(),
            flags: u32, deadline_micros: u64, request_id: u64, code: u16, last: bool,
        ) {
            let item = ItemEntry { payload, flags, deadline_micros, request_id, headers };
            let bytes = item.encode();
            prop_assert_eq!(ItemEntry::decode(&bytes), item);
            prop_assert_eq!(u64_at(&bytes, ITEM_DEADLINE_OFFSET), deadline_micros);
            prop_assert_eq!(u32_at(&bytes, ITEM_CANCELLED_OFFSET), 0, "a new row is not cancelled");
            let response = ResponseEntry { item: flags, code, last, offset: payload.offset, len: payload.len };
            prop_assert_eq!(ResponseEntry::decode(&response.encode()), response);
        }

        #[test]
        fn any_decoded_descriptor_can_be_encoded_again(words: [u64; 8]) {
            if let Some(descriptor) = Descriptor::decode(&words) {
                prop_assert_eq!(Descriptor::decode(&descriptor.encode()), Some(descriptor));
            }
        }
    }

    #[test]
    fn descriptors_have_the_documented_format() {
        let table = Region {
            segment: 2,
            offset: 0x1000,
            len: 0x40,
        };
        let response_memory = Region {
            segment: 3,
            offset: 0x2000,
            len: 0x400,
        };
        let words = Descriptor {
            generation: 7,
            batch: 9,
            body: Body::Batch {
                items: 1,
                table,
                response_memory,
            },
        }
        .encode();
        let bytes = bytes_of(&words);
        assert_eq!(bytes[..16], [1, 0, 0, 0, 7, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[16..28], [2, 0, 0, 0, 0, 0x10, 0, 0, 0x40, 0, 0, 0]);
        assert_eq!(bytes[28..44], [3, 0, 0, 0, 0, 0x20, 0, 0, 0, 4, 0, 0, 1, 0, 0, 0]);
    }
}

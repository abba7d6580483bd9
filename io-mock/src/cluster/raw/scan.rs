//! RawScan, RawBatchScan and RawChecksum.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{
    ApiVersion, Context, KeyRange, KvPair, RawBatchScanRequest, RawBatchScanResponse,
    RawChecksumRequest, RawChecksumResponse, RawScanRequest, RawScanResponse,
};

use super::checksum::crc64;
use super::encoding::{answer, error_text, is_live, pairs};
use crate::cluster::ClusterState;
use crate::cluster::error::CommandError;
use crate::cluster::mvcc::engine::{ColumnFamily, RawValue};
use crate::cluster::mvcc::reader::Reader;
use crate::cluster::types::StoreId;

/// A range of encoded keys, and the options of a scan.
struct RawRange {
    cf: ColumnFamily,
    start: Bytes,
    end: Bytes,
    reverse: bool,
    limit: usize,
    key_only: bool,
}

impl RawRange {
    fn pair(&self, key: Bytes, value: &Bytes) -> KvPair {
        KvPair {
            key,
            value: match self.key_only {
                true => Bytes::new(),
                false => value.clone(),
            },
            ..KvPair::default()
        }
    }
}

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Scans a range of the region.
    pub fn raw_scan(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: RawScanRequest,
    ) -> RawScanResponse {
        let (region_error, kvs) = pairs(self.try_raw_scan(now_ms, store, &request));
        RawScanResponse { region_error, kvs }
    }

    fn try_raw_scan(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &RawScanRequest,
    ) -> Result<Vec<KvPair>, CommandError> {
        let context = request.context.clone().unwrap_or_default();
        let check = self.raw_check(&context, "raw_scan");
        check.range(&request.start_key, &request.end_key)?;
        self.read_index_for_raw(store, &context)?;
        let region = self.raw_region(store, &context)?;
        let format = self.raw_encoding();
        let range = RawRange {
            cf: format.cf(&request.cf)?,
            start: format.encode_key(&request.start_key),
            end: format.encode_end(&request.end_key),
            reverse: request.reverse,
            limit: request.limit as usize,
            key_only: request.key_only,
        };
        let reader = self.reader(store, region);
        let mut found = self.scan_raw(now_ms, &reader, &range)?;
        if self.change_data.settings.raw_scans_see_transactions
            && self.config.api_version == ApiVersion::V1
            && range.cf == ColumnFamily::Default
            && !range.reverse
        {
            found.extend(long_values(&reader, &range));
            found.sort_by(|a, b| a.key.cmp(&b.key));
            found.truncate(range.limit);
        }
        Ok(found)
    }

    fn scan_raw(
        &self,
        now_ms: u64,
        reader: &Reader<'_>,
        range: &RawRange,
    ) -> Result<Vec<KvPair>, CommandError> {
        let limit = range.limit;
        if limit == 0 {
            return Ok(Vec::new());
        }
        let format = self.raw_encoding();
        let pair =
            |(key, value): (&Bytes, &RawValue)| range.pair(format.decode_key(key), &value.value);
        let alive = |(_, value): &(&Bytes, &RawValue)| is_live(value, now_ms);
        reader.check_seek(&range.start)?;
        if !range.reverse {
            let (start, end) = reader.clamp_to_region(&range.start, &range.end);
            let found = reader.engine.raw_range(range.cf, &start, &end);
            return Ok(found.filter(alive).take(limit).map(pair).collect());
        }
        // A reverse scan from an empty key returns nothing.
        if range.start.is_empty() {
            return Ok(Vec::new());
        }
        let (start, end) = reader.clamp_to_region(&range.end, &range.start);
        let found = reader.engine.raw_range(range.cf, &start, &end);
        Ok(found.rev().filter(alive).take(limit).map(pair).collect())
    }

    /// Scans several ranges of the region. A range without an end goes up to the start of the next
    /// one.
    pub fn raw_batch_scan(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: RawBatchScanRequest,
    ) -> RawBatchScanResponse {
        let (region_error, kvs) = pairs(self.try_raw_batch_scan(now_ms, store, &request));
        RawBatchScanResponse { region_error, kvs }
    }

    fn try_raw_batch_scan(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &RawBatchScanRequest,
    ) -> Result<Vec<KvPair>, CommandError> {
        let context = request.context.clone().unwrap_or_default();
        self.prepare_raw_ranges(store, &context, "raw_batch_scan", &request.ranges)?;
        let region = self.raw_region(store, &context)?;
        let format = self.raw_encoding();
        let cf = format.cf(&request.cf)?;
        let ranges = complete_ranges(&request.ranges);
        let ordered = ranges.iter().all(|(start, end)| {
            end.is_empty()
                || if request.reverse {
                    start > end
                } else {
                    start < end
                }
        });
        if !ordered {
            return Err(error_text("Error(Other(\"Invalid KeyRanges\"))"));
        }
        let mut found = Vec::new();
        let reader = self.reader(store, region);
        for (start, end) in ranges {
            let range = RawRange {
                cf,
                start: format.encode_key(&start),
                end: format.encode_end(&end),
                reverse: request.reverse,
                limit: request.each_limit as usize,
                key_only: request.key_only,
            };
            found.extend(self.scan_raw(now_ms, &reader, &range)?);
        }
        Ok(found)
    }

    /// Checks ranges, and prepares the peer that serves them.
    fn prepare_raw_ranges(
        &mut self,
        store: StoreId,
        context: &Context,
        command: &'static str,
        ranges: &[KeyRange],
    ) -> Result<(), CommandError> {
        let check = self.raw_check(context, command);
        check.keys(std::iter::empty())?;
        for range in ranges {
            check.range(&range.start_key, &range.end_key)?;
        }
        self.read_index_for_raw(store, context)
    }

    /// Returns the checksum of the pairs in several ranges.
    pub fn raw_checksum(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: RawChecksumRequest,
    ) -> RawChecksumResponse {
        answer(self.try_raw_checksum(now_ms, store, &request))
    }

    fn try_raw_checksum(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &RawChecksumRequest,
    ) -> Result<RawChecksumResponse, CommandError> {
        let context = request.context.clone().unwrap_or_default();
        // There is only one algorithm. TiKV also uses it for unknown numbers.
        self.prepare_raw_ranges(store, &context, "raw_checksum", &request.ranges)?;
        let region = self.raw_region(store, &context)?;
        let format = self.raw_encoding();
        let reader = self.reader(store, region);
        let mut response = RawChecksumResponse::default();
        for range in &request.ranges {
            let range = RawRange {
                cf: ColumnFamily::Default,
                start: format.encode_key(&range.start_key),
                end: format.encode_end(&range.end_key),
                reverse: false,
                limit: usize::MAX,
                key_only: false,
            };
            for pair in self.scan_raw(now_ms, &reader, &range)? {
                response.checksum ^= crc64(&[&pair.key, &pair.value]);
                response.total_kvs += 1;
                response.total_bytes += (pair.key.len() + pair.value.len()) as u64;
            }
        }
        Ok(response)
    }
}

/// The first long values of transactions in a range. TiKV keeps them among the raw data of API v1.
fn long_values(reader: &Reader<'_>, range: &RawRange) -> Vec<KvPair> {
    let (start, end) = reader.clamp_to_region(&range.start, &range.end);
    let histories = reader.engine.histories(&start, &end);
    let pairs = histories.flat_map(|(key, history)| {
        let values = history.values().rev();
        values.map(|(start_ts, value)| range.pair(key.with_ts(start_ts), value))
    });
    pairs.take(range.limit).collect()
}

fn complete_ranges(ranges: &[KeyRange]) -> Vec<(Bytes, Bytes)> {
    let next_starts = ranges.iter().skip(1).map(|range| &range.start_key);
    let ends = next_starts.map(Some).chain(std::iter::once(None));
    ranges
        .iter()
        .zip(ends)
        .map(|(range, next)| {
            let end = if range.end_key.is_empty() {
                next.cloned().unwrap_or_default()
            } else {
                range.end_key.clone()
            };
            (range.start_key.clone(), end)
        })
        .collect()
}

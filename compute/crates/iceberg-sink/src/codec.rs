//! Chooses the compression of a table's Parquet files from its properties.

use std::collections::BTreeMap;

use parquet::basic::{BrotliLevel, Compression, GzipLevel, ZstdLevel};

const CODEC: &str = "write.parquet.compression-codec";
const LEVEL: &str = "write.parquet.compression-level";

/// Returns Iceberg's default, which is also that of files without a catalog.
pub(crate) fn default() -> Compression {
    Compression::ZSTD(ZstdLevel::default())
}

/// A property that cannot be followed is no reason to stop, because each file names its own codec.
pub(crate) fn of(properties: &BTreeMap<String, String>) -> Compression {
    let (codec, level) = (properties.get(CODEC).map(String::as_str), properties.get(LEVEL).map(String::as_str));
    named(codec.unwrap_or("zstd"), level).unwrap_or_else(|| {
        tracing::warn!(codec, level, "the table's compression is not supported; writing zstd");
        default()
    })
}

fn named(codec: &str, level: Option<&str>) -> Option<Compression> {
    fn at<Number: std::str::FromStr, Level: Default>(
        level: Option<&str>,
        checked: fn(Number) -> parquet::errors::Result<Level>,
    ) -> Option<Level> {
        level.map_or_else(|| Some(Level::default()), |text| checked(text.trim().parse().ok()?).ok())
    }
    Some(match codec.trim().to_lowercase().as_str() {
        "zstd" => Compression::ZSTD(at(level, ZstdLevel::try_new)?),
        "gzip" => Compression::GZIP(at(level, GzipLevel::try_new)?),
        "brotli" => Compression::BROTLI(at(level, BrotliLevel::try_new)?),
        "snappy" => Compression::SNAPPY,
        // Parquet has deprecated its first form of LZ4, which some readers lack.
        "lz4" | "lz4_raw" => Compression::LZ4_RAW,
        "uncompressed" | "none" => Compression::UNCOMPRESSED,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_belongs_to_its_codec() {
        assert_eq!(named("ZSTD", Some("9")), ZstdLevel::try_new(9).ok().map(Compression::ZSTD));
        assert_eq!(named("snappy", Some("9")), Some(Compression::SNAPPY));
        assert_eq!([named("gzip", Some("19")), named("lzo", None)], [None; 2]);
    }
}

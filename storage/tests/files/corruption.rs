//! A flipped bit or a missing byte is detected, reported with the file's path, and never served.

use std::path::Path;

use storage::Error;
use storage::file_meta::FileMeta;
use storage::fs::{FaultInjectionFileSystem, FileSystem};
use storage::manifest::Manifest;
use storage::sst::{EncodingProfile, inspect, verify};

use crate::files::support::*;

fn assert_corruption_names_file<T: std::fmt::Debug>(
    result: storage::Result<T>,
    meta: &FileMeta,
    context: &str,
) {
    let error = result.expect_err(context);
    assert!(matches!(error, Error::Corrupt { .. }), "{context}: {error}");
    assert!(error.to_string().contains(&meta.path), "{context}: {error}");
}

#[test]
fn scan_and_verify_detect_any_flipped_bit() {
    for profile in [EncodingProfile::Fast, EncodingProfile::Compact] {
        let disk = FaultInjectionFileSystem::new(1);
        let mut rows = random_rows(5, 400, today());
        // A scan does not read a column of exceptions that has none.
        rows.values_mut().next().unwrap().celsius = Some(std::f64::consts::PI);
        let meta = write(&files_on(&disk), &rows, Some(TODAY), profile).unwrap();
        let path = Path::new(DIR).join(&meta.path);

        // Skip the four magic bytes at the start, which this crate's reader does not check.
        let tail = meta.bytes - meta.tail_bytes;
        let offsets = (4..tail)
            .step_by(37)
            .chain((tail..meta.bytes).step_by(11))
            .chain(meta.bytes - 12..meta.bytes);
        for offset in offsets {
            let bit = (offset % 8) as u8;
            disk.flip_bit(&path, offset, bit);
            assert_corruption_names_file(
                read(&files_on(&disk), &meta),
                &meta,
                &format!("scan, byte {offset}"),
            );
            assert_corruption_names_file(
                verify(&disk, Path::new(DIR), &meta),
                &meta,
                &format!("verify, byte {offset}"),
            );
            disk.flip_bit(&path, offset, bit);
        }

        disk.flip_bit(&path, 0, 3);
        assert_corruption_names_file(
            verify(&disk, Path::new(DIR), &meta),
            &meta,
            "verify, byte 0",
        );
        disk.flip_bit(&path, 0, 3);
        assert_eq!(read(&files_on(&disk), &meta).unwrap(), rows);
    }
}

#[test]
fn inspect_detects_corruption_anywhere_with_a_manifest_and_in_pages_without() {
    let disk = FaultInjectionFileSystem::new(1);
    let rows = random_rows(5, 400, today());
    let meta = write(&files_on(&disk), &rows, Some(TODAY), EncodingProfile::Fast).unwrap();
    let path = Path::new(DIR).join(&meta.path);
    let pages = meta.bytes - meta.tail_bytes;
    for offset in (4..pages).step_by(101) {
        disk.flip_bit(&path, offset, 1);
        assert_corruption_names_file(inspect(&disk, &path), &meta, &format!("byte {offset}"));
        disk.flip_bit(&path, offset, 1);
    }
    let mut manifest = Manifest::default();
    manifest.files.insert(meta.path.clone(), meta.clone());
    manifest.save(&disk, Path::new(DIR)).unwrap();
    assert_eq!(
        inspect(&disk, &path).unwrap().manifest_entry,
        Some(meta.clone())
    );
    for offset in (0..meta.bytes).step_by(173) {
        disk.flip_bit(&path, offset, 1);
        assert_corruption_names_file(inspect(&disk, &path), &meta, &format!("byte {offset}"));
        disk.flip_bit(&path, offset, 1);
    }
}

/// Parquet files from other writers have no page checksums of ours.
#[test]
fn own_file_without_page_checksums_is_corrupt() {
    let disk = FaultInjectionFileSystem::new(1);
    let meta = write(
        &files_on(&disk),
        &random_rows(5, 400, today()),
        Some(TODAY),
        EncodingProfile::Fast,
    )
    .unwrap();
    let path = Path::new(DIR).join(&meta.path);
    let original = bytes(&disk, &meta);

    let without = |key: &str| {
        let mut bytes = original.clone();
        let offsets: Vec<usize> = (0..bytes.len() - key.len())
            .filter(|&offset| bytes[offset..].starts_with(key.as_bytes()))
            .collect();
        offsets.into_iter().for_each(|offset| bytes[offset] ^= 1);
        bytes
    };

    let foreign_path = Path::new(DIR).join("phone.parquet");
    disk.create(&foreign_path).unwrap();
    disk.set_bytes(&foreign_path, without("alluvium.pages"));
    assert!(
        matches!(inspect(&disk, &foreign_path), Err(Error::Corrupt { .. })),
        "the footer identifies alluvium as the writer"
    );

    // Other tools preserve our key-value metadata when they rewrite one of our files.
    disk.set_bytes(&foreign_path, without("alluvium "));
    assert_eq!(
        inspect(&disk, &foreign_path)
            .map(|report| (report.pages, report.rows))
            .unwrap(),
        (None, meta.rows)
    );

    disk.set_bytes(&path, without("alluvium"));
    assert_corruption_names_file(
        inspect(&disk, &path),
        &meta,
        "the path identifies an alluvium file",
    );
}

#[test]
fn truncated_file_is_detected() {
    let disk = FaultInjectionFileSystem::new(1);
    let rows = random_rows(5, 400, today());
    let meta = write(&files_on(&disk), &rows, Some(TODAY), EncodingProfile::Fast).unwrap();
    let path = Path::new(DIR).join(&meta.path);
    let original = bytes(&disk, &meta);
    for len in (0..original.len()).step_by(501) {
        disk.set_bytes(&path, original[..len].to_vec());
        assert_corruption_names_file(
            read(&files_on(&disk), &meta),
            &meta,
            &format!("{len} bytes"),
        );
        assert_corruption_names_file(
            verify(&disk, Path::new(DIR), &meta),
            &meta,
            &format!("{len} bytes"),
        );
        assert_corruption_names_file(inspect(&disk, &path), &meta, &format!("{len} bytes"));
    }
}

#[test]
fn bit_flip_in_an_open_file_is_detected_by_the_next_scan() {
    let disk = FaultInjectionFileSystem::new(1);
    let rows = random_rows(5, 400, today());
    let files = files_on(&disk);
    let meta = write(&files, &rows, Some(TODAY), EncodingProfile::Fast).unwrap();
    assert_eq!(read(&files, &meta).unwrap(), rows);
    disk.flip_bit(&Path::new(DIR).join(&meta.path), meta.bytes / 3, 5);
    assert_corruption_names_file(read(&files, &meta), &meta, "scan of an open file");
}

#[test]
fn file_replaced_with_other_contents_is_rejected() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let meta = write(
        &files,
        &random_rows(5, 400, today()),
        Some(TODAY),
        EncodingProfile::Fast,
    )
    .unwrap();
    let other = write(
        &files,
        &random_rows(6, 400, today()),
        Some(TODAY),
        EncodingProfile::Fast,
    )
    .unwrap();
    disk.set_bytes(&Path::new(DIR).join(&meta.path), bytes(&disk, &other));
    assert_corruption_names_file(read(&files, &meta), &meta, "scan");
}

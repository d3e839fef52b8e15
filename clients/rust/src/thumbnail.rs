//! Thumbnails embedded in messages. They are re-encoded, which strips GPS and camera metadata.

use std::io::Cursor;
use std::path::Path;

use image::codecs::jpeg::JpegEncoder;
use image::imageops::{self, FilterType};
use image::{DynamicImage, ImageDecoder as _, ImageError, ImageReader, Limits, Rgb, RgbImage};

/// Maximum length of a thumbnail's longer side, in pixels.
const THUMBNAIL_SIDE_PIXELS_MAX: u32 = 256;
const JPEG_QUALITY: u8 = 60;
/// Width and height of a placeholder, in pixels.
const PLACEHOLDER_PIXELS: u32 = 32;
/// Limits on the source image: pixels per side, and bytes of decoder memory. No thumbnail is
/// generated for larger images.
const SOURCE_SIDE_PIXELS_MAX: u32 = 30_000;
const DECODER_BYTES_MAX: u64 = 512 << 20;

/// Guesses the media type from the file extension.
pub(crate) fn media_type(path: &Path) -> &'static str {
    let guess = mime_guess::from_path(path).first_raw();
    let is_amr = || {
        path.extension()
            .is_some_and(|extension| extension.eq_ignore_ascii_case("amr"))
    };
    match guess {
        Some(guess) => guess,
        // Voice memos from older phones.
        None if is_amr() => "audio/amr",
        None => "application/octet-stream",
    }
}

/// A JPEG thumbnail and the dimensions of its source image.
#[derive(Default)]
pub(crate) struct Thumbnail {
    pub(crate) jpeg: Vec<u8>,
    /// Dimensions of the source image after applying its orientation, in pixels.
    pub(crate) width: u32,
    pub(crate) height: u32,
}

/// Generates a thumbnail. It is empty if the file is not a decodable image.
pub(crate) async fn generate(path: &Path) -> Thumbnail {
    let path = path.to_owned();
    let result = tokio::task::spawn_blocking(move || generate_blocking(&path)).await;
    result.ok().and_then(Result::ok).unwrap_or_default()
}

fn generate_blocking(path: &Path) -> Result<Thumbnail, ImageError> {
    let mut reader = ImageReader::open(path)?.with_guessed_format()?;
    let mut limits = Limits::default();
    limits.max_image_width = Some(SOURCE_SIDE_PIXELS_MAX);
    limits.max_image_height = Some(SOURCE_SIDE_PIXELS_MAX);
    limits.max_alloc = Some(DECODER_BYTES_MAX);
    reader.limits(limits.clone());
    let mut decoder = reader.into_decoder()?;
    // Decoders do not count the output buffer toward the limit.
    limits.reserve(decoder.total_bytes())?;
    let orientation = decoder.orientation()?;
    let mut source = DynamicImage::from_decoder(decoder)?;
    source.apply_orientation(orientation);
    Ok(Thumbnail {
        jpeg: encode(
            &source
                .thumbnail(THUMBNAIL_SIDE_PIXELS_MAX, THUMBNAIL_SIDE_PIXELS_MAX)
                .into_rgb8(),
        )?,
        width: source.width(),
        height: source.height(),
    })
}

fn encode(pixels: &RgbImage) -> Result<Vec<u8>, ImageError> {
    let mut buffer = Cursor::new(Vec::new());
    pixels.write_with_encoder(JpegEncoder::new_with_quality(&mut buffer, JPEG_QUALITY))?;
    Ok(buffer.into_inner())
}

/// Generates a placeholder of four blurred colors for a video, or for an image that cannot be
/// decoded here. Apps show it until they have downloaded the file. The colors are derived from the
/// file's SHA-256, so they are stable.
pub(crate) fn placeholder(digest: &[u8]) -> Vec<u8> {
    // Avoid black and white.
    let color = |index: usize| digest.get(index).map_or(128, |byte| 64 + byte / 2);
    let corners = RgbImage::from_fn(2, 2, |x, y| {
        let first = 3 * (2 * y + x) as usize;
        Rgb([first, first + 1, first + 2].map(color))
    });
    let side = PLACEHOLDER_PIXELS;
    let blurred = imageops::resize(&corners, side, side, FilterType::Triangle);
    encode(&blurred).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn detects_media_types_of_phone_files() {
        for (name, expected) in [
            ("IMG_1.HEIC", "image/heic"),
            ("IMG_2.MOV", "video/quicktime"),
            ("memo.m4a", "audio/m4a"),
            ("memo.amr", "audio/amr"),
            ("photo.jpg", "image/jpeg"),
            ("notes", "application/octet-stream"),
        ] {
            assert_eq!(media_type(Path::new(name)), expected);
        }
    }

    /// A thumbnail is upright and does not reveal where the photo was taken. The test photo is
    /// stored rotated and has GPS metadata.
    #[tokio::test]
    async fn applies_orientation_and_strips_exif() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/sample-media/coffee.jpg"
        );
        let has_exif = |bytes: &[u8]| bytes.windows(4).any(|window| window == b"Exif");
        assert!(has_exif(&std::fs::read(path).unwrap()));
        let thumbnail = generate(Path::new(path)).await;
        assert!(thumbnail.width > thumbnail.height);
        let thumbnail = thumbnail.jpeg;
        assert!(!has_exif(&thumbnail) && thumbnail.len() < 20_000);
        let thumbnail = image::load_from_memory(&thumbnail).unwrap();
        assert_eq!((thumbnail.width(), thumbnail.height()), (256, 171));
    }

    /// A small file cannot exhaust memory. The input is a 57-byte PNG that declares 30,000 by
    /// 30,000 pixels (7.2 GB).
    #[test]
    fn rejects_decompression_bomb() {
        let bomb =
            b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR\0\0\x75\x30\0\0\x75\x30\x10\x06\0\0\0\x36\xb7\x24\xf9\
            \0\0\0\x0cIDAT\x78\x9c\x63\x60\xa0\x3d\0\0\0\x64\0\x01\x86\x64\x3c\x35";
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bomb.png");
        std::fs::write(&path, bomb).unwrap();
        assert!(matches!(
            generate_blocking(&path),
            Err(ImageError::Limits(_))
        ));
    }

    #[tokio::test]
    async fn downscales_images_and_skips_other_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("picture.png");
        DynamicImage::new_rgb8(1000, 500).save(&path).unwrap();
        let thumbnail = generate(&path).await;
        assert_eq!((thumbnail.width, thumbnail.height), (1000, 500));
        let thumbnail = image::load_from_memory(&thumbnail.jpeg).unwrap();
        assert_eq!((thumbnail.width(), thumbnail.height()), (256, 128));
        std::fs::write(&path, "text").unwrap();
        assert!(generate(&path).await.jpeg.is_empty());
        let placeholder = image::load_from_memory(&placeholder(&[7; 32])).unwrap();
        assert_eq!(placeholder.width(), PLACEHOLDER_PIXELS);
    }
}

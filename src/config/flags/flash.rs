//! Settings of the flash tier.

use super::{ROW, Setting, SettingKind, stat_as};
use crate::config::flash::FlashFile;
use crate::config::value::{self, join};

const ANY: std::ops::RangeInclusive<u32> = 0..=u32::MAX;

/// A size option in megabytes, stored in bytes.
macro_rules! megabytes {
    ($($field:ident).+) => {
        field!("MEGABYTES", $($field).+,
            |text| value::bytes_in(text, 1 << 20, 1 << 20..=1 << 30, "megabytes, from 1 to 1024")?,
            |size| (size >> 20).to_string())
    };
}

pub(super) const ROWS: &[Setting] = &[
    Setting {
        name: "ext-path",
        extended: Some("ext_path"),
        kind: SettingKind::Value("FILE:SIZE"),
        help: "Enable the flash tier (extstore in memcached): move idle values to this file on an SSD, and keep their \
               keys in memory. SIZE needs a unit, as in 9g. Can be repeated. FILE:SIZE:BUCKET reserves a file for one \
               kind of value: default, compact, lowttl, chunked, coldcompact or old.",
        apply: |config, text| {
            config.flash.files.push(FlashFile::parse(text)?);
            Ok(())
        },
        clear: Some(|config| config.flash.files.clear()),
        show: |config| join(&config.flash.files, ","),
        ..ROW
    },
    Setting {
        name: "ext-key-file",
        extended: Some("ext_key_file"),
        help: "Encrypt snapshots, backups and values on flash with AES-256-GCM, using the key in this file. The key \
               must have at least 32 bytes. Create one with `openssl rand -out FILE 32`. Every byte counts, including \
               a final line end. A memory file (-e) is not encrypted, and is refused unless it is in memory.",
        ..text!("FILE", storage_key_file)
    },
    Setting {
        name: "ext-page-size",
        extended: Some("ext_page_size"),
        help: "Page size of the flash file. A page is written once, and later freed as a whole.",
        ..megabytes!(flash.page_size)
    },
    Setting {
        name: "ext-wbuf-size",
        extended: Some("ext_wbuf_size"),
        stat: stat_raw!("ext_wbuf_size", flash.write_buffer_size),
        help: "Size of the write buffer. It grows if a value is larger.",
        ..megabytes!(flash.write_buffer_size)
    },
    Setting {
        name: "ext-threads",
        extended: Some("ext_threads"),
        help: "Number of threads that read values from flash. Values below 4 act as 4.",
        default: Some("4"),
        ..integer!("COUNT", flash.threads, 1..=256)
    },
    Setting {
        name: "ext-item-size",
        extended: Some("ext_item_size"),
        help: "Smallest item that goes to flash, in bytes.",
        ..integer!("BYTES", flash.tuning.item_size, ANY)
    },
    Setting {
        name: "ext-item-age",
        extended: Some("ext_item_age"),
        help: "Move items to flash once they have been idle for this many seconds, even if memory is free.",
        default: Some("no age limit"),
        ..integer!("SECONDS", flash.tuning.item_age_s, ANY)
    },
    Setting {
        name: "ext-low-ttl",
        extended: Some("ext_low_ttl"),
        help: "Put values with a TTL below this into separate pages, which become free when all their values have \
               expired. 0 disables this.",
        ..integer!("SECONDS", flash.tuning.low_ttl_s, ANY)
    },
    Setting {
        name: "ext-recache-rate",
        extended: Some("ext_recache_rate"),
        help: "Move repeatedly read values from flash back to memory. One in COUNT reads of such values causes a move; \
               the count is shared by all values. 0 disables this.",
        ..integer!("COUNT", flash.tuning.recache_rate, ANY)
    },
    Setting {
        name: "ext-max-frag",
        extended: Some("ext_max_frag"),
        stat: stat_as("ext_max_frag", |config| {
            format!("{:.2}", config.flash.tuning.max_frag)
        }),
        help: "Compact a page when less than this fraction of it is in use.",
        ..field! { "RATIO", flash.tuning.max_frag,
            |text| value::share(text)?, |part| part.to_string()
        }
    },
    Setting {
        name: "ext-drop-unread",
        extended: Some("ext_drop_unread"),
        kind: SettingKind::Switch,
        help: "When a page is compacted, drop the values in it that were never read.",
        ..switch!(flash.tuning.drop_unread)
    },
    Setting {
        name: "ext-compact-under",
        extended: Some("ext_compact_under"),
        help: "Compact pages when fewer than this many are free. 0 means 1% of the pages.",
        ..integer!("PAGES", flash.tuning.compact_under, ANY)
    },
    Setting {
        name: "ext-drop-under",
        extended: Some("ext_drop_under"),
        help: "With --ext-drop-unread, drop the oldest page's unread values when fewer than this many pages are free. \
               This number is ignored unless you also set --ext-compact-under. The default is 1% of the pages.",
        ..integer!("PAGES", flash.tuning.drop_under, ANY)
    },
    Setting {
        name: "ext-max-sleep",
        extended: Some("ext_max_sleep"),
        help: "Maximum sleep time of the flash writer. Values above 100000 act as 100000.",
        default: Some("100000"),
        ..integer!("MICROSECONDS", flash.tuning.max_sleep_us, ANY)
    },
];

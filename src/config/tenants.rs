//! The file of `--tenants`: a TOML table for each tenant, with its owner, mode and limits.

use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};

use toml::Spanned;
use toml::de::{DeInteger, DeTable, DeValue};

use super::evict::{TenantEviction, Writes};
use super::text::{
    character_name, format_size, named, parse_mode, parse_size, parse_ttl, parse_uid_or_gid, saved_text,
    typed,
};
use crate::error::{Error, Result, invalid};
use crate::key::Tenant;

const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_TENANTS: usize = 10_000;
const SYNTAX_HINT: &str = "the file is TOML: [team-a] once, and below it lines such as quota = \"2TiB\"";

/// The tenants that a file declares, in the file's order.
#[derive(Debug)]
pub(crate) struct TenantsFile {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
    pub(crate) tenants: Vec<TenantDeclaration>,
}

/// One tenant of the file.
#[derive(Debug)]
pub(crate) struct TenantDeclaration {
    pub(crate) tenant: Tenant,
    pub(crate) settings: DeclaredSettings,
    /// The line of the tenant's name.
    pub(crate) line: usize,
    /// The line to name if its limits are refused: the last one with `quota`, `reserve` or `evict`.
    pub(crate) limits_line: usize,
}

/// A tenant's settings in the file. `None` leaves a setting as it is, and `Some(None)` removes a limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DeclaredSettings {
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) mode: Option<u32>,
    pub(crate) quota_bytes: Option<Option<u64>>,
    pub(crate) reserve_bytes: Option<Option<u64>>,
    pub(crate) ttl_seconds: Option<Option<u64>>,
    pub(crate) evict: Option<TenantEviction>,
    pub(crate) keeps_directories: Option<bool>,
    pub(crate) writes: Option<Writes>,
}

impl TenantsFile {
    pub(crate) fn read(path: &Path) -> Result<TenantsFile> {
        let what = format!("cannot read the tenants file {}", path.display());
        let failed = |e| Error::os(what.clone(), e);
        // Opening a pipe could block, and the daemon could not read it a second time.
        if !std::fs::metadata(path).map_err(failed)?.is_file() {
            return Err(invalid(format!("{what}: it is not a regular file")));
        }
        let mut bytes = Vec::new();
        let file = std::fs::File::open(path).map_err(failed)?;
        if file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(failed)? as u64 > MAX_FILE_BYTES {
            return Err(invalid(format!("{what}: it is larger than {}", format_size(MAX_FILE_BYTES))));
        }
        TenantsFile::parse(path, &saved_text(&bytes))
    }

    pub(crate) fn parse(path: &Path, text: &str) -> Result<TenantsFile> {
        let mut file = TenantsFile { path: path.to_owned(), text: text.to_owned(), tenants: Vec::new() };
        let line_ends: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
        let line_of = |span: Range<usize>| line_ends.partition_point(|end| *end < span.start) + 1;
        let tables = DeTable::parse(text).map_err(|e| {
            let line = e.span().map_or(1, line_of);
            file.prefix_error_with_line(
                line,
                syntax_error(e.message(), text.lines().nth(line - 1).unwrap_or_default()),
            )
        })?;
        for (span, name, table) in entries_in_file_order(tables.get_ref()) {
            let line = line_of(span);
            let refused = |why: String| file.prefix_error_with_line(line, invalid(why));
            if file.tenants.len() == MAX_TENANTS {
                return Err(refused(format!("a file can declare at most {MAX_TENANTS} tenants")));
            }
            let table = table.get_ref().as_table();
            let table =
                table.ok_or_else(|| refused(format!("{name:?} is not a tenant's table ({SYNTAX_HINT})")))?;
            let tenant = Tenant::new(name.as_bytes()).map_err(|e| file.prefix_error_with_line(line, e))?;
            let mut settings = DeclaredSettings::default();
            let mut limits_line = line;
            for (span, key, value) in entries_in_file_order(table) {
                let line = line_of(span);
                let set = match value.get_ref() {
                    DeValue::String(value) => settings.set(key, value),
                    DeValue::Table(_) => Err(invalid(format!(
                        "tables cannot be nested: a tenant's name stands alone, and in quotes if it has a dot, as in [\"{name}.{key}\"]"
                    ))),
                    // The digits of a mode are octal, although TOML reads them as decimal.
                    DeValue::Integer(number) if key != "mode" => {
                        settings.set(key, &integer_as_decimal_text(number))
                    }
                    _ => settings.set(key, &text.get(value.span()).unwrap_or_default().replace('_', "")),
                };
                set.map_err(|e| file.prefix_error_with_line(line, e))?;
                if matches!(key, "quota" | "reserve" | "evict") {
                    limits_line = line;
                }
            }
            file.tenants.push(TenantDeclaration { tenant, settings, line, limits_line });
        }
        Ok(file)
    }

    /// Prefixes an error with the file's name and a line number.
    pub(crate) fn prefix_error_with_line(&self, line: usize, error: Error) -> Error {
        error.context(format!("{}, line {line}", self.path.display()))
    }
}

/// A table's entries in the file's order: the key's position, the key and the value.
fn entries_in_file_order<'a>(
    table: &'a DeTable<'a>,
) -> Vec<(Range<usize>, &'a str, &'a Spanned<DeValue<'a>>)> {
    let mut entries: Vec<_> =
        table.iter().map(|(key, value)| (key.span(), &**key.get_ref(), value)).collect();
    entries.sort_by_key(|(span, ..)| span.start);
    entries
}

/// A TOML integer in plain digits, however it was spelled.
fn integer_as_decimal_text(number: &DeInteger<'_>) -> String {
    u64::from_str_radix(number.as_str(), number.radix())
        .map_or_else(|_| number.to_string(), |n| n.to_string())
}

/// Builds the error for invalid TOML in `line`. Unlike `message`, it points out a curly quote, odd space or leading zero.
fn syntax_error(message: &str, line: &str) -> Error {
    let code = line.split('#').next().unwrap_or_default();
    if let Some(odd) = code.chars().find(|c| !c.is_ascii()) {
        let name = character_name(odd);
        return invalid(format!("it has {name}; use only ASCII, with straight quotes and plain spaces"));
    }
    for setting in code.split([',', '{', '}']) {
        let Some((key, value)) = setting.split_once('=') else { continue };
        let value = value.trim();
        if value.len() > 1 && value.starts_with('0') && value.bytes().all(|b| b.is_ascii_digit()) {
            let key = key.trim();
            return invalid(format!("a number in TOML cannot begin with 0; write {key} = \"{value}\""));
        }
    }
    invalid(format!("{message} ({SYNTAX_HINT})"))
}

impl DeclaredSettings {
    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        let limit = |parse: fn(&str) -> Result<u64>| {
            (!typed(value).eq_ignore_ascii_case("none")).then(|| parse(value)).transpose()
        };
        match key {
            "owner" => {
                let id = |text| parse_uid_or_gid(text).map_err(|e| e.context(format!("owner {value:?}")));
                let (user, group) = value.split_once(':').map_or((value, None), |(u, g)| (u, Some(g)));
                (self.uid, self.gid) = (Some(id(user)?), group.map(id).transpose()?);
            }
            "mode" => self.mode = Some(parse_mode(value)?),
            "quota" => self.quota_bytes = Some(limit(parse_size)?),
            "reserve" => self.reserve_bytes = Some(limit(parse_size)?.filter(|n| *n > 0)),
            "ttl" => self.ttl_seconds = Some(limit(parse_ttl)?.filter(|n| *n > 0)),
            "evict" => self.evict = Some(value.parse()?),
            "writes" => self.writes = Some(value.parse()?),
            "keep_directories" => {
                let found = named(value, &[("true", true), ("false", false)]);
                let (_, keeps) = found.ok_or_else(|| invalid("keep_directories must be true or false"))?;
                self.keeps_directories = Some(keeps);
            }
            _ => {
                return Err(invalid(format!(
                    "unknown setting {key:?} (a tenant has owner, mode, quota, reserve, ttl, evict, writes and keep_directories)"
                )));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: impl AsRef<[u8]>) -> Result<TenantsFile> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        TenantsFile::read(file.path())
    }

    #[test]
    fn a_file_is_read_however_it_was_saved() {
        let text = "# ours\n[\"v3.1\"]\nowner = \"7:8\"\nmode = 750 # octal\nquota = '2 TiB'\nreserve = \"none\"\n\
                    ttl = \"1h\"\nevict = \"never\"\nkeep_directories = true\nwrites = \"atomic\"\n[a]";
        let expected = DeclaredSettings {
            uid: Some(7),
            gid: Some(8),
            mode: Some(0o750),
            quota_bytes: Some(Some(2 << 40)),
            reserve_bytes: Some(None),
            ttl_seconds: Some(Some(3600)),
            evict: Some(TenantEviction::Never),
            keeps_directories: Some(true),
            writes: Some(Writes::Atomic),
        };
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [text.as_bytes(), windows.as_bytes(), &utf16] {
            let file = read(saved).unwrap();
            let found: Vec<_> =
                file.tenants.iter().map(|d| (d.tenant.as_str(), d.line, &d.settings)).collect();
            assert_eq!(found, [("v3.1", 2, &expected), ("a", 11, &DeclaredSettings::default())]);
        }
    }

    #[test]
    fn a_number_may_have_any_spelling_of_toml() {
        for number in ["20_971_520", "+20971520", "0x140_0000"] {
            let file = read(format!("[a]\nquota = {number}\nowner = 1_000\nmode = 0o2_750")).unwrap();
            let settings = file.tenants[0].settings;
            assert_eq!(settings.quota_bytes, Some(Some(20 << 20)), "{number}");
            assert_eq!(settings.uid, Some(1000));
            assert_eq!(settings.mode, Some(0o2750));
        }
    }

    #[test]
    fn a_mistake_names_its_line() {
        for (mistake, cause) in [
            ("qouta = \"1G\"", "unknown setting \"qouta\""),
            ("quota = 2TiB", "quota = \"2TiB\""),
            ("quota = 100", "no unit"),
            ("quota = \u{201c}1G\u{201d}", "U+201C"),
            ("quota =\u{a0}\"1G\"", "a no-break space (U+00A0)"),
            ("mode = 0700 # private", "cannot begin with 0; write mode = \"0700\""),
            ("mode = \"rwx\"", "not octal"),
            ("owner = \"vllm\"", "id NAME"),
            ("keep_directories = 2", "true or false"),
            ("[a]", "duplicate"),
            ("[v3.1]", "[\"v3.1\"]"),
            ("[[b]]", "not a tenant's table"),
            ("[\"../b\"]", "../b"),
        ] {
            let said = read(format!("[a]\n\n{mistake}\n[z]\n")).unwrap_err().to_string();
            assert!(said.contains(", line 3: ") && said.contains(cause), "{said}");
        }
    }

    #[test]
    fn a_file_past_a_limit_is_refused() {
        let many: String = (0..=MAX_TENANTS).map(|n| format!("[t{n}]\n")).collect();
        assert!(read(&many).unwrap_err().to_string().contains("line 10001: a file can declare at most"));
        assert!(read(many.repeat(20)).unwrap_err().to_string().contains("larger than 1 MiB"));
    }
}

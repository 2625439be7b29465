//! Loads the initial settings from the file and the flags.
//!
//! It accepts more spellings than CONFIG SET, which follows Redis. Some values that releases accept are probably not
//! what the operator means. They are *doubts*: a new member refuses them, and an existing one keeps their meaning and
//! warns.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_storage::identity::IDENTITY_FILE;
use thiserror::Error;

use super::file::{self, FILE_BYTES, FileError, Given};
use super::numbers::{loose_bytes, millis};
use super::redis_conf::RedisConf;
use super::settings::{InvalidCombination, Settings, specs};
use super::spec::{INERT, Kind, MILLISECONDS, PATH, SECONDS, SENSITIVE, Spec, Value, is_url};
use super::table::Id;

/// The secrets, each with the setting that names a file with it.
const SECRET_FILES: [(Id, Id); 5] = [
    (Id::Requirepass, Id::RequirepassFile),
    (Id::Secret, Id::SecretFile),
    (Id::AdminToken, Id::AdminTokenFile),
    (Id::ViewerToken, Id::ViewerTokenFile),
    (Id::SentinelRequirepass, Id::SentinelRequirepassFile),
];

/// Why the initial settings are invalid.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The file cannot be read, or has a syntax error.
    #[error(transparent)]
    File(#[from] FileError),
    /// The setting does not exist.
    #[error("{origin}: unknown setting '{name}'{}", did_you_mean(.name))]
    Unknown {
        /// The file, or "flag".
        origin: String,
        /// The name as given.
        name: String,
    },
    /// The value is invalid.
    #[error("{origin}: {name} = '{}': {problem}", .value.escape_debug())]
    Invalid {
        /// The file, or "flag".
        origin: String,
        /// The setting.
        name: &'static str,
        /// The value as given; hidden for secrets.
        value: String,
        /// Why it is invalid.
        problem: String,
    },
    /// Each value is valid, but the combination is unsafe or cannot work.
    #[error(transparent)]
    InvalidCombination(#[from] InvalidCombination),
}

fn did_you_mean(name: &str) -> String {
    let closeness = |spec: &Spec| strsim::jaro_winkler(name, spec.name);
    let best = specs().max_by(|a, b| closeness(a).total_cmp(&closeness(b)));
    match best {
        Some(spec) if closeness(spec) > 0.85 => format!(" (did you mean '{}'?)", spec.name),
        _ => String::new(),
    }
}

fn invalid(given: &Given, spec: &'static Spec, problem: String) -> LoadError {
    // An address may contain a password by mistake.
    let value = if spec.has(SENSITIVE) || given.value.contains('@') { "(hidden)" } else { &given.value };
    LoadError::Invalid { origin: given.origin.clone(), name: spec.name, value: value.to_owned(), problem }
}

/// Reads a secret from a file. The line break that editors and `echo` add is no part of it.
///
/// # Errors
/// If the file cannot be read or is empty.
pub fn read_secret(path: &Path) -> Result<String, FileError> {
    let bytes = file::read_bounded(path, FILE_BYTES)?;
    let text = std::str::from_utf8(file::without_mark(&bytes)).map(|text| text.trim_end_matches(['\r', '\n']));
    let why = || std::io::Error::other("the file must contain the secret, as UTF-8 text");
    let secret = text.ok().filter(|text| !text.is_empty());
    secret.map(str::to_owned).ok_or_else(|| FileError::Read { path: path.to_owned(), why: why() })
}

/// Converts a value as people write it into the spelling of CONFIG SET. `None` leaves it to the error of that.
fn respelled(spec: &Spec, value: &str) -> Option<String> {
    let value = value.trim();
    match spec.kind {
        Kind::Memory(..) | Kind::MemoryOrPercent(_) => loose_bytes(value).map(|bytes| bytes.to_string()),
        Kind::Int(..) if spec.has(SECONDS | MILLISECONDS) => {
            let unit = if spec.has(SECONDS) { 1000 } else { 1 };
            millis(value, unit).filter(|ms| ms % unit == 0).map(|ms| (ms / unit).to_string())
        }
        Kind::Bool | Kind::Enum(_) => match &value.to_ascii_lowercase()[..] {
            "true" | "on" => Some("yes".to_owned()),
            "false" | "off" => Some("no".to_owned()),
            "legacy" if spec.name == "log-format" => Some("human".to_owned()),
            word => Some(word.to_owned()),
        },
        Kind::Int(..) | Kind::Millis(..) | Kind::Octal(_) | Kind::Shaped(_) => Some(value.to_owned()),
        Kind::Text => None,
    }
}

/// The closest that Quorate has to a value of a newer Redis or Valkey, if it lacks that value.
fn substitute(spec: &Spec, value: &str) -> Option<String> {
    /// The classes of events that name the fields of a hash.
    const SUBKEY_EVENTS: [char; 4] = ['S', 'T', 'I', 'V'];
    match (spec.name, &value.to_ascii_lowercase()[..]) {
        ("log-format", "logfmt") => Some("human".to_owned()),
        ("maxmemory-policy", policy @ ("allkeys-lrm" | "volatile-lrm")) => Some(policy.replace("lrm", "lru")),
        ("notify-keyspace-events", _) => Some(value.replace(SUBKEY_EVENTS, "")),
        _ => None,
    }
}

/// What has been read so far.
struct Loader {
    settings: Settings,
    problems: Vec<LoadError>,
    /// For each setting, the last value that was given.
    last: BTreeMap<usize, Given>,
    warnings: Vec<String>,
    without_effect: Vec<String>,
    is_of_redis: bool,
}

impl Settings {
    /// Loads the initial settings: the file, then the flags, which override it. Checks the result as a whole.
    ///
    /// # Errors
    /// The first problem that [`Settings::load_all`] finds.
    pub fn load(file: Option<&Path>, flags: &[(String, String)]) -> Result<Self, LoadError> {
        let (settings, problems) = Self::load_all(file, flags);
        problems.into_iter().next().map_or(Ok(settings), Err)
    }

    /// Like [`Settings::load`], but returns all problems. If there are any, the settings must not be used.
    pub fn load_all(file: Option<&Path>, flags: &[(String, String)]) -> (Self, Vec<LoadError>) {
        let mut loader = Loader::new(file);
        if let Some(path) = file
            && let Err(error) = file::read_bounded(path, FILE_BYTES).and_then(|text| loader.add_file(path, &text))
        {
            // Without the file, most other checks would fail, too.
            return (loader.settings, vec![error.into()]);
        }
        let is_set =
            |settings: &Settings, (secret, file)| !(settings.text(secret).is_empty() && settings.text(file).is_empty());
        let in_file: Vec<_> = SECRET_FILES.into_iter().filter(|ids| is_set(&loader.settings, *ids)).collect();
        for (name, value) in flags {
            if let Some(index) = loader.add(Given::new("flag", name, value)) {
                loader.settings.mark_by_flag(index);
            }
        }
        loader.finish(&in_file)
    }

    /// For tests: the defaults with these changes.
    pub fn of(pairs: &[(&str, &str)]) -> Result<Self, LoadError> {
        let flags: Vec<_> = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Self::load(None, &flags)
    }

    /// The valid values in the text of a file.
    pub(super) fn in_file(path: &Path, text: &[u8]) -> Result<Self, FileError> {
        let mut loader = Loader::new(None);
        loader.add_file(path, text)?;
        loader.resolve_paths();
        loader.derive_tls_sentinel();
        Ok(loader.settings)
    }
}

impl Loader {
    fn new(file: Option<&Path>) -> Self {
        let (settings, last) = (Settings::with_file(file.map(Path::to_path_buf)), BTreeMap::new());
        Self {
            settings,
            problems: Vec::new(),
            last,
            warnings: Vec::new(),
            without_effect: Vec::new(),
            is_of_redis: false,
        }
    }

    fn add_file(&mut self, path: &Path, text: &[u8]) -> Result<(), FileError> {
        let settings = if file::is_redis_conf(path, text) {
            let conf = RedisConf::parse(path, text);
            self.is_of_redis = true;
            self.without_effect = conf.without_effect;
            conf.problems.into_iter().map(Err).chain(conf.settings.into_iter().map(Ok)).collect()
        } else {
            file::settings_of(path, &file::parse_toml(path, text)?)
        };
        for setting in settings {
            match setting {
                Ok(given) => drop(self.add(given)),
                Err(error) => self.problems.push(error.into()),
            }
        }
        Ok(())
    }

    /// Returns the index of the setting, if the value is valid.
    fn add(&mut self, given: Given) -> Option<usize> {
        let Some(index) = self.settings.index(&given.name.replace('_', "-")) else {
            self.problems
                .push(LoadError::Unknown { origin: given.origin, name: given.name.escape_debug().to_string() });
            return None;
        };
        let (spec, present) = (self.settings.spec_at(index), self.settings.text_at(index));
        let read = |value: &str| spec.kind.read(&present, value);
        let substituted = |problem| {
            let Some(value) = substitute(spec, &given.value).and_then(|value| read(&value).ok()) else {
                return Err(problem);
            };
            let warning = format!("Quorate does not have this value, and uses '{}'", value.text);
            self.warnings.push(invalid(&given, spec, warning).to_string());
            Ok(value)
        };
        match read(&given.value)
            .or_else(|problem| respelled(spec, &given.value).map_or(Err(problem), |value| read(&value)))
            .or_else(substituted)
        {
            Ok(value) => self.settings.store_initial(index, value),
            Err(problem) => {
                self.problems.push(invalid(&given, spec, problem));
                return None;
            }
        }
        self.last.insert(index, given);
        Some(index)
    }

    fn set_text(&self, id: Id, text: &str) {
        self.settings.store_initial(id as usize, Value { number: 0, text: text.to_owned() });
        // CONFIG REWRITE must not copy a secret into the file.
        self.settings.mark_by_flag(id as usize);
    }

    /// Redis changes to `dir` before it opens the other files in its configuration.
    fn resolve_paths(&self) {
        if !self.is_of_redis || !self.settings.is_given(Id::Dir as usize) {
            return;
        }
        for (index, given) in &self.last {
            let is_path =
                self.settings.spec_at(*index).has(PATH) && *index != Id::Dir as usize && !is_url(&given.value);
            if is_path && !self.settings.is_by_flag(*index) && !given.value.is_empty() && !given.value.starts_with('~')
            {
                let text = self.settings.dir().join(&given.value).display().to_string();
                self.settings.store_initial(*index, Value { number: 0, text });
            }
        }
    }

    /// Unless `tls-sentinel` is given, the Sentinel port requires TLS if all other ports for clients do.
    fn derive_tls_sentinel(&self) {
        let index = Id::TlsSentinel as usize;
        if self.settings.serves_only_tls() && !self.settings.is_given(index) {
            self.settings.store_initial(index, Value { number: 1, text: "yes".to_owned() });
        }
    }

    /// Reads a secret from its file, unless a flag overrides that. `was_in_file`: whether the configuration file sets
    /// it.
    fn settle_secret(&mut self, secret: Id, file: Id, was_in_file: bool) {
        let (name, path) = (self.settings.spec_at(secret as usize).name, self.settings.text(file));
        let is_overridden = self.settings.is_by_flag(secret as usize) && !self.settings.is_by_flag(file as usize);
        let mut place = String::new();
        if !path.is_empty() && !is_overridden {
            match read_secret(Path::new(&*path)) {
                Ok(text) => self.set_text(secret, &text),
                Err(error) => return self.problems.push(error.into()),
            }
            self.last.remove(&(secret as usize));
            place = format!(" in {path}");
        }
        let text = self.settings.text(secret);
        if text.is_empty() && was_in_file {
            self.warnings
                .push(format!("an empty value overrides '{name}' of the configuration file, so it is not set"));
        }
        // A final line break is a doubt.
        let text = text.trim_end_matches(['\r', '\n']);
        if text != text.trim() {
            let result = if matches!(secret, Id::AdminToken | Id::ViewerToken) {
                "so every request with this token fails, because HTTP drops that space"
            } else {
                "which counts as part of it"
            };
            self.warnings
                .push(format!("'{name}'{place} begins or ends with whitespace, {result}: remove the whitespace"));
        }
    }

    /// `in_file`: the secrets that the configuration file sets.
    fn finish(mut self, in_file: &[(Id, Id)]) -> (Settings, Vec<LoadError>) {
        let has_member = |settings: &Settings| settings.dir().join(IDENTITY_FILE).exists();
        let dir = self.settings.text(Id::Dir);
        if let Some((rest, home)) = dir.strip_prefix("~/").zip(std::env::home_dir())
            && !has_member(&self.settings)
        {
            self.set_text(Id::Dir, &home.join(rest).display().to_string());
        }
        self.resolve_paths();
        self.derive_tls_sentinel();
        for (secret, file) in SECRET_FILES {
            self.settle_secret(secret, file, in_file.contains(&(secret, file)));
        }
        for (index, given) in &self.last {
            let (spec, value) = (self.settings.spec_at(*index), self.settings.value_at(*index));
            match self.doubt(spec, given, &value.text).map(|doubt| invalid(given, spec, doubt)) {
                Some(doubt) if has_member(&self.settings) => self.warnings.push(doubt.to_string()),
                Some(doubt) => self.problems.push(doubt),
                None => {}
            }
            let is_bare = given.value.bytes().all(|byte| byte.is_ascii_digit()) && value.number > 0;
            if is_bare && matches!(spec.kind, Kind::Millis(..)) {
                let (name, ms) = (spec.name, value.number);
                let seconds = ms as f64 / 1e3;
                self.warnings.push(format!(
                    "{name} = {ms} means {seconds} seconds: write '{ms}ms', or '{ms}s' if you mean seconds"
                ));
            }
        }
        if self.is_of_redis && !self.settings.is_given(Id::Bind as usize) {
            self.warnings.push("without 'bind', clients on other machines cannot connect, unlike in Redis".to_owned());
        }
        self.summarize();
        self.problems.extend(self.settings.problems().into_iter().map(LoadError::from));
        self.settings.set_warnings(self.warnings);
        (self.settings, self.problems)
    }

    /// How a value is read, if that is probably not what it is meant to be.
    fn doubt(&self, spec: &Spec, given: &Given, read: &str) -> Option<String> {
        let is_secret = spec.has(SENSITIVE) && !spec.has(INERT) && spec.name != "user";
        Some(match spec.name {
            _ if is_secret && given.is_converted => {
                "TOML reads this as a number or a truth value, which changes its characters: put it in quotes"
                    .to_owned()
            }
            // Members that have the same `secret` work, whatever it ends with.
            name if is_secret && name != "secret" && read.ends_with(['\n', '\r']) => format!(
                "it ends with a line break, which counts as part of it: remove that, or name a file with '{name}-file'"
            ),
            _ if spec.has(PATH) && read.starts_with("~/") => {
                "this means a directory with the name '~': write the full path".to_owned()
            }
            "initial-members" | "join" if read.contains('@') => {
                "an address takes no password: set 'admin-token'".to_owned()
            }
            "initial-members" => return self.settings.doubt_about_members(),
            _ => return None,
        })
    }

    /// Adds one warning for all settings without effect.
    fn summarize(&mut self) {
        let inert = self.settings.without_effect().into_iter().map(str::to_owned);
        let facts = self.settings.ignored_values().into_iter().map(|(spec, _, applies)| match &applies[..] {
            "" => format!("{} ({})", spec.name, spec.help),
            applies => format!("{} (it stays '{applies}')", spec.name),
        });
        let mut names: Vec<String> = inert.chain(facts).chain(std::mem::take(&mut self.without_effect)).collect();
        names.sort();
        names.dedup();
        if !names.is_empty() {
            self.warnings.push(format!("these settings have no effect in Quorate: {}", names.join(", ")));
        }
    }
}

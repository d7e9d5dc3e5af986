//! Bodies over the cluster's definitions: their file, and their versions as members exchange them.

use std::collections::BTreeMap;

use overlay_definitions::DefinitionSet;
use overlay_definitions::file::{self, ClusterFile, SecretSources};
use overlay_routes::printable::steers_terminal;
use overlay_wire::definition::DefinitionVersion;

/// A cluster file. Its mistakes have lines that exist, and its valid definitions survive an export.
pub fn cluster_file(bytes: &[u8]) {
    let Ok(text) = file::decode(bytes.to_vec()) else { return };
    let read = |text: &str, in_force: &DefinitionSet| {
        ClusterFile::parse(text, SecretSources { environment: &BTreeMap::new(), in_force: Some(in_force) })
    };

    let first = read(&text, &DefinitionSet::new());
    let lines = 1..=text.split(['\n', '\r']).count();
    for mistake in &first.mistakes {
        assert!(!mistake.fault.why.is_empty());
        assert!(mistake.line.is_none_or(|line| lines.contains(&line)), "{mistake:?}");
    }

    let exported = file::export(&first.definitions, &[]).text;
    assert!(!exported.replace('\n', "").contains(steers_terminal));

    let second = read(&exported, &first.definitions);
    assert_eq!(second.mistakes, []);
    assert_eq!(file::export(&second.definitions, &[]).text, exported);
    for (key, definition) in &first.definitions {
        assert!(definition.is_same(&second.definitions[key], key), "{key}");
    }
}

/// A signed version. Whatever decodes is within the limits, and encodes to the same bytes.
pub fn version(bytes: &[u8]) {
    if let Ok((version, signature)) = DefinitionVersion::decode(bytes) {
        assert!(version.is_well_formed());
        assert_eq!(version.encode(signature.as_ref()), bytes);
    }
}

//! The top level of a file: the table of each kind, and the lines that frame an export.

use overlay_wire::definition::DefinitionKind;

/// The key that gives the version of the format. It also tells the file of an empty cluster from a failed export.
pub(super) const FORMAT_KEY: &str = "format";
pub(super) const FORMAT: u64 = 1;
/// The first line of an export. A file that has it but lacks [`LAST_LINE`] was cut off.
pub(super) const FIRST_LINE: &str =
    "# Written by `overlayctl export`. Keep this line and the last: they show that the file is whole.";
pub(super) const LAST_LINE: &str = "# End of the export.";

/// The table that holds the definitions of one kind.
#[derive(Debug, Clone, Copy)]
pub(super) struct FileSection {
    pub(super) name: &'static str,
    pub(super) kind: DefinitionKind,
    pub(super) layout: SectionLayout,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SectionLayout {
    /// The section is the only definition of its kind.
    Single,
    /// It has a table for each name.
    Named,
    /// It is a list of tables without names.
    List,
}

/// The table that puts a service into the mesh here, and defines one in `overlayd.toml`.
pub(super) const AMBIGUOUS: &str = "service";

/// The sections. Of two for one kind, an export writes the first.
pub(super) const SECTIONS: [FileSection; 15] = [
    FileSection { name: "host", kind: DefinitionKind::HOST, layout: SectionLayout::Named },
    FileSection { name: "policy", kind: DefinitionKind::POLICY, layout: SectionLayout::Single },
    FileSection { name: "network", kind: DefinitionKind::NETWORK, layout: SectionLayout::Named },
    FileSection { name: "service_definition", kind: DefinitionKind::SERVICE, layout: SectionLayout::Named },
    FileSection { name: "public", kind: DefinitionKind::PUBLIC_ADDRESS, layout: SectionLayout::Named },
    FileSection { name: "egress", kind: DefinitionKind::EGRESS, layout: SectionLayout::Named },
    FileSection { name: "grant", kind: DefinitionKind::GRANT, layout: SectionLayout::List },
    FileSection { name: "device", kind: DefinitionKind::DEVICE, layout: SectionLayout::Named },
    FileSection { name: "proxy", kind: DefinitionKind::PROXY, layout: SectionLayout::Named },
    FileSection { name: "settings", kind: DefinitionKind::SETTINGS, layout: SectionLayout::Named },
    FileSection { name: "site", kind: DefinitionKind::SITE, layout: SectionLayout::Named },
    FileSection { name: "allow", kind: DefinitionKind::DELEGATION, layout: SectionLayout::Named },
    FileSection { name: AMBIGUOUS, kind: DefinitionKind::SERVICE_RULES, layout: SectionLayout::Named },
    FileSection { name: "mesh_service", kind: DefinitionKind::SERVICE_RULES, layout: SectionLayout::Named },
    FileSection { name: "mesh", kind: DefinitionKind::MESH, layout: SectionLayout::Single },
];

impl FileSection {
    pub(super) fn named(name: &str) -> Option<Self> {
        SECTIONS.into_iter().find(|section| section.name == name)
    }

    pub(super) fn of(kind: DefinitionKind) -> Option<Self> {
        SECTIONS.into_iter().find(|section| section.kind == kind)
    }

    /// Returns the dotted key of a definition's table, given its name as TOML.
    pub(super) fn path(self, name: &str) -> String {
        match self.layout {
            SectionLayout::Named => format!("{}.{name}", self.name),
            SectionLayout::Single | SectionLayout::List => self.name.to_owned(),
        }
    }

    /// Returns the line that begins a definition, given its name as TOML.
    pub(super) fn header(self, name: &str) -> String {
        match self.layout {
            SectionLayout::List => format!("[[{}]]", self.path(name)),
            SectionLayout::Single | SectionLayout::Named => format!("[{}]", self.path(name)),
        }
    }

    /// Returns its header as messages show it.
    pub(super) fn pattern(self) -> String {
        self.header(if matches!(self.kind, DefinitionKind::SITE | DefinitionKind::DELEGATION) {
            "\"NAME\""
        } else {
            "NAME"
        })
    }
}

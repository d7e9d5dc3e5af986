//! The top level of a file: the table of each kind, and the lines that frame an export.

use overlay_wire::definition::Kind;

/// The key that gives the version of the format. It also tells the file of an empty cluster from a failed export.
pub(super) const FORMAT_KEY: &str = "format";
pub(super) const FORMAT: u64 = 1;
/// The first line of an export. A file that has it but lacks [`LAST_LINE`] was cut off.
pub(super) const FIRST_LINE: &str =
    "# Written by `overlayctl export`. Keep this line and the last: they show that the file is whole.";
pub(super) const LAST_LINE: &str = "# End of the export.";

/// The table that holds the definitions of one kind.
#[derive(Debug, Clone, Copy)]
pub(super) struct Section {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) layout: Shape,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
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
pub(super) const SECTIONS: [Section; 15] = [
    Section { name: "host", kind: Kind::HOST, layout: Shape::Named },
    Section { name: "policy", kind: Kind::POLICY, layout: Shape::Single },
    Section { name: "network", kind: Kind::NETWORK, layout: Shape::Named },
    Section { name: "service_definition", kind: Kind::SERVICE, layout: Shape::Named },
    Section { name: "public", kind: Kind::PUBLIC_ADDRESS, layout: Shape::Named },
    Section { name: "egress", kind: Kind::EGRESS, layout: Shape::Named },
    Section { name: "grant", kind: Kind::GRANT, layout: Shape::List },
    Section { name: "device", kind: Kind::DEVICE, layout: Shape::Named },
    Section { name: "proxy", kind: Kind::PROXY, layout: Shape::Named },
    Section { name: "settings", kind: Kind::SETTINGS, layout: Shape::Named },
    Section { name: "site", kind: Kind::SITE, layout: Shape::Named },
    Section { name: "allow", kind: Kind::DELEGATION, layout: Shape::Named },
    Section { name: AMBIGUOUS, kind: Kind::SERVICE_RULES, layout: Shape::Named },
    Section { name: "mesh_service", kind: Kind::SERVICE_RULES, layout: Shape::Named },
    Section { name: "mesh", kind: Kind::MESH, layout: Shape::Single },
];

impl Section {
    pub(super) fn named(name: &str) -> Option<Self> {
        SECTIONS.into_iter().find(|section| section.name == name)
    }

    pub(super) fn of(kind: Kind) -> Option<Self> {
        SECTIONS.into_iter().find(|section| section.kind == kind)
    }

    /// Returns the dotted key of a definition's table, given its name as TOML.
    pub(super) fn path(self, name: &str) -> String {
        match self.layout {
            Shape::Named => format!("{}.{name}", self.name),
            Shape::Single | Shape::List => self.name.to_owned(),
        }
    }

    /// Returns the line that begins a definition, given its name as TOML.
    pub(super) fn header(self, name: &str) -> String {
        match self.layout {
            Shape::List => format!("[[{}]]", self.path(name)),
            Shape::Single | Shape::Named => format!("[{}]", self.path(name)),
        }
    }

    /// Returns its header as messages show it.
    pub(super) fn pattern(self) -> String {
        self.header(if matches!(self.kind, Kind::SITE | Kind::DELEGATION) { "\"NAME\"" } else { "NAME" })
    }
}

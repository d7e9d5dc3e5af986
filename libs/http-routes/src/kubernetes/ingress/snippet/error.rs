//! The reasons why a snippet cannot be translated.

use crate::kubernetes::ingress::directives::SyntaxError;
use crate::values::quoted;
use crate::variables::TextError;

#[derive(Debug, thiserror::Error)]
pub(in crate::kubernetes::ingress) enum SnippetError {
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    #[error(transparent)]
    Text(#[from] TextError),
    #[error("this {} does more than change a header, or close, redirect or rewrite a path; use an HTTPRoute or a RoutePolicy", quoted(.0))]
    Directive(String),
    #[error("{} is not the name of a header that can be changed", quoted(.0))]
    Header(String),
    #[error(
        "a target can have only $scheme, $host and groups, and groups in a new path need `break` in a configuration-snippet"
    )]
    Rewrite,
    #[error("a redirect or rewrite also matches requests outside the path {}; begin its expression with ^ and that path", quoted(.0))]
    BeyondPath(String),
    #[error("a block must close its path with `deny all` or `return`")]
    OpenBlock,
    #[error("{} is not a path or an expression that can be matched as in nginx", quoted(.0))]
    Path(String),
    #[error("an `if` can only compare $uri or $request_uri with a path")]
    Condition,
    #[error("the effect of `deny all` depends on the allowed ranges and on `satisfy`; write `return 403`")]
    AmbiguousDenial,
    #[error("it needs a host in each rule, because all namespaces share the rules without one")]
    NoHost,
    #[error("with ssl-passthrough the proxy sees no paths, so it cannot close any")]
    Passthrough,
    #[error("it has more than {0} headers and paths")]
    TooLong(usize),
    #[error("the server snippets of its host have more than {0} headers and paths together")]
    TooLongTogether(usize),
}

//! The script for zsh, which quotes suggestions itself.
//!
//! `clap_complete`'s script is not used, because it adds a space after a folder name that contains a colon,
//! so that the user cannot continue the path.

/// The completion script. It can be sourced, or loaded from a file in `fpath`.
pub(crate) const SCRIPT: &str = r#"#compdef PROGRAM
_clap_complete_PROGRAM() {
    local -a lines folders others
    lines=(${(f)"$(_CLAP_COMPLETE_INDEX=$((CURRENT - 1)) VARIABLE=zsh PROGRAM -- "${words[@]}" 2>/dev/null)"})
    # zsh would quote the tilde of the home directory.
    if [[ $words[CURRENT] == '~/'* ]] && compset -P '\~/'; then lines=(${lines#\~/}); fi
    folders=(${(M)lines:#*/})
    others=(${lines:#*/})
    (( $#folders )) && _describe -V values folders -S ''
    (( $#others )) && _describe -V values others
    (( $#lines ))
}
compdef _clap_complete_PROGRAM PROGRAM
if [[ $funcstack[1] == _PROGRAM ]]; then _clap_complete_PROGRAM; fi
"#;

#compdef hearth
# Completion for zsh. The program itself computes the candidates, so they follow its version and the cluster.
_hearth() {
  local -a candidates
  candidates=(${(f)"$(${~words[1]} __complete zsh "${(@Q)words[2,CURRENT]}" 2>/dev/null)"})
  if (( $#candidates )); then
    compadd -a candidates
  else
    _files
  fi
}
if [[ $funcstack[1] == _hearth ]]; then
  _hearth "$@"
else
  compdef _hearth hearth
fi

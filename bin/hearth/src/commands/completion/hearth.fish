# Completion for fish. The program itself computes the candidates, so they follow its version and the cluster.
function __hearth_complete
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    set -l candidates ($words[1] __complete fish $words[2..] "$current" 2>/dev/null)
    if set -q candidates[1]
        printf '%s\n' $candidates
    else
        __fish_complete_path "$current"
    end
end
complete -c hearth -f -a '(__hearth_complete)'

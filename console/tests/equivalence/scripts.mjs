/** A shell expression for the IDs in the output of a list command. */
export const idsOf = (list) => `$(hearth -o json ${list} | sed -n 's/^    "id": "\\(.*\\)".*/\\1/p')`;

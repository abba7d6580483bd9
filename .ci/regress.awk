# Decides which differences from a release are losses, and prints the table of .ci/regress.
#
# Its files are the accepted losses, the rows of the release `commit`, and those of the working
# tree. A row is a kind, a name and a value, separated by tabs.

function is_loss(kind, old, new) {
    if (new == "-") return 1
    # A test that fails on both sides has compared nothing, so it does not pass either.
    if (kind == "recipe" || kind == "test") return new != "ok"
    if (old == "-") return 0
    if (kind == "commits" || kind == "reads") return new < old && new * 10 <= old * 9
    if (kind == "instructions" || kind == "driver") return new * 100 >= old * 103
    return new > old
}

function is_valid(kind, value) {
    if (kind == "recipe" || kind == "test") return value == "ok" || value == "FAILED"
    return value ~ /^[0-9]+(\.[0-9]+)?$/ && (kind == "commits" || kind == "reads" || value > 0)
}

function reject(message) {
    printf "%s, line %d: %s\n", FILENAME, FNR, message
    failures++
}

BEGIN { FS = "\t" }

FILENAME == ARGV[1] {
    if (/^(#|[ \t\r]*$)/) next
    if (split($0, field, / +\| +/) != 5 || field[1] == "" || field[5] !~ /[a-z]/ ||
        !is_valid(field[2], field[4])) {
        reject("write RELEASE | KIND | NAME | VALUE | REASON")
    } else if (index(commit, field[1]) == 1) {
        listed[field[2], field[3]] = field[4]
        reason[field[2], field[3]] = field[5]
    }
    next
}

{
    if (!is_valid($1, $3) || seen[FILENAME, $1, $2]++) reject("the value is invalid, or the row is repeated")
    if (!(($1, $2) in before)) {
        order[++rows] = $1 SUBSEP $2
        before[$1, $2] = after[$1, $2] = "-"
    }
    if (FILENAME == ARGV[2]) before[$1, $2] = $3
    else after[$1, $2] = $3
}

END {
    format = "%-12s %10s %10s %6s  %-8s  %s\n"
    printf format, "kind", substr(commit, 1, 8), "now", "ratio", "verdict", "name"
    for (row = 1; row <= rows; row++) {
        key = order[row]
        split(key, part, SUBSEP)
        verdict = remark = ""
        if (!is_loss(part[1], before[key], after[key])) {
            if (key in reason) remark = " (listed as a loss, but it is none)"
        } else if (key in reason && (after[key] == listed[key] || !is_loss(part[1], listed[key], after[key]))) {
            verdict = "accepted"
            remark = ": " reason[key]
            accepted++
        } else {
            verdict = "LOSS"
            losses++
        }
        ratio = before[key] + 0 > 0 ? sprintf("%.3f", after[key] / before[key]) : ""
        printf format, part[1], before[key], after[key], ratio, verdict, part[2] remark
    }
    printf "%d rows; losses: %d accepted, %d not accepted\n", rows, accepted, losses
    exit (failures || losses || !rows)
}

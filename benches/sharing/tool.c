/* A valgrind tool that prints the shared cache line that workers write most often. See check.py.
 *
 * A write counts if it takes the line from another core, that is, if another worker has used the line since the writer
 * last had it to itself. A visit, which is what a worker does between two system calls, counts at most once. */
#include "pub_tool_basics.h"
#include "pub_tool_debuginfo.h"
#include "pub_tool_libcassert.h"
#include "pub_tool_libcbase.h"
#include "pub_tool_libcprint.h"
#include "pub_tool_machine.h"
#include "pub_tool_threadstate.h"
#include "pub_tool_tooliface.h"
#include "pub_tool_vkiscnums.h"

enum { LINE_SIZE = 64, TABLE_BITS = 21, TABLE_SIZE = 1 << TABLE_BITS, THREADS_MAX = 64 };

/* The first such request starts the count, and the second prints it. */
static const char MARK[] = "get sharing:mark";

static struct line { Addr number, writer; UInt last_visit, writes; ULong holders; } lines[TABLE_SIZE];
static UInt visits[THREADS_MAX], visit_count;
static Bool is_worker[THREADS_MAX], is_counting;

/* `writer` is the address of the instruction, or 0 for a read. */
static void record(Addr address, Addr writer) {
    if (!is_counting) return;
    ThreadId thread = VG_(get_running_tid)();
    if (!is_worker[thread]) return;
    Addr number = address / LINE_SIZE;
    UInt slot = number * 0x9e3779b97f4a7c15 >> (64 - TABLE_BITS);
    while (lines[slot].number && lines[slot].number != number) slot = (slot + 1) % TABLE_SIZE;
    struct line *line = &lines[slot];
    line->number = number;
    line->holders |= 1ULL << thread;
    if (!writer || line->holders == 1ULL << thread) return;
    line->holders = 1ULL << thread;
    if (line->last_visit == visits[thread]) return;
    line->last_visit = visits[thread];
    line->writer = writer;
    line->writes++;
}

static void report(void) {
    struct line busiest = {0};
    for (struct line *line = lines; line < lines + TABLE_SIZE; line++)
        if (line->writes > busiest.writes) busiest = *line;
    VG_(printf)("BUSIEST %u %s\n", busiest.writes, VG_(describe_IP)(VG_(current_DiEpoch)(), busiest.writer, NULL));
}

static void before_call(ThreadId thread, UInt call, UWord *arguments, UInt count) {
    tl_assert(thread < THREADS_MAX);
    if (call == __NR_epoll_wait) is_worker[thread] = True;
}

static void after_call(ThreadId thread, UInt call, UWord *arguments, UInt count, SysRes result) {
    visits[thread] = ++visit_count;
    if ((call != __NR_read && call != __NR_recvfrom) || sr_isError(result) || sr_Res(result) < sizeof MARK) return;
    if (VG_(memcmp)((void *)arguments[1], MARK, sizeof MARK - 1)) return;
    if (is_counting) report();
    is_counting = !is_counting;
}

static void add_record(IRSB *block, IRExpr *address, Addr writer) {
    IRExpr **arguments = mkIRExprVec_2(address, mkIRExpr_HWord(writer));
    addStmtToIRSB(block, IRStmt_Dirty(unsafeIRDirty_0_N(0, "record", VG_(fnptr_to_fnentry)(record), arguments)));
}

static IRSB *instrument(VgCallbackClosure *closure, IRSB *in, const VexGuestLayout *layout,
                        const VexGuestExtents *extents, const VexArchInfo *arch, IRType guest, IRType host) {
    IRSB *out = deepCopyIRSBExceptStmts(in);
    Addr instruction = 0;
    for (int i = 0; i < in->stmts_used; i++) {
        IRStmt *it = in->stmts[i];
        if (it->tag == Ist_IMark) instruction = it->Ist.IMark.addr;
        if (it->tag == Ist_Store) add_record(out, it->Ist.Store.addr, instruction);
        if (it->tag == Ist_CAS) add_record(out, it->Ist.CAS.details->addr, instruction);
        if (it->tag == Ist_WrTmp && it->Ist.WrTmp.data->tag == Iex_Load)
            add_record(out, it->Ist.WrTmp.data->Iex.Load.addr, 0);
        addStmtToIRSB(out, it);
    }
    return out;
}

static void start(void) {}
static void finish(Int status) {}

static void describe(void) {
    VG_(details_name)("sharing");
    VG_(details_description)("shared cache lines");
    VG_(details_copyright_author)("");
    VG_(details_bug_reports_to)("");
    VG_(basic_tool_funcs)(start, instrument, finish);
    VG_(needs_syscall_wrapper)(before_call, after_call);
}

VG_DETERMINE_INTERFACE_VERSION(describe)

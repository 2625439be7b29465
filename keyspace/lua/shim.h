/* Comes before each file of Lua. Replaces what depends on the machine (number formats, mathematics, addresses) and adds what
 * Redis adds to Lua (read-only tables) and what the budget needs. The functions that start with `quorate_` and have no body here
 * are in `src/numbers.rs`. */
#ifndef QUORATE_SHIM_H
#define QUORATE_SHIM_H

#include <limits.h>
#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Lua defines these in its files, after this one. Its configuration asks for them. */
#define LUA_CORE
#define loslib_c
#include "luaconf.h"
#undef LUA_CORE
#undef loslib_c

/* The size of buffers decides what is allocated. */
#undef LUAL_BUFFERSIZE
#define LUAL_BUFFERSIZE 8192

/* Numbers. */

extern double quorate_pow(double base, double exponent);
extern int quorate_format(char *text, double number);
extern double quorate_parse(const char *text, char **end);
extern unsigned long quorate_digits(const char *text, char **end, int base);
extern double quorate_frexp(double number, int *exponent);
extern int quorate_pointer(char *text, unsigned int address);

#undef lua_number2str
#define lua_number2str(text, number) quorate_write(L, (text), (number))
#undef lua_str2number
#define lua_str2number(text, end) quorate_read((text), (end))

#define strtoul quorate_read_digits
#define frexp quorate_frexp

/* C leaves conversions out of range to the processor. These are x86's. */
static inline int quorate_int(double n) { return n > -2147483649.0 && n < 2147483648.0 ? (int)n : INT_MIN; }
static inline ptrdiff_t quorate_integer(double n) {
  return n >= -9223372036854775808.0 && n < 9223372036854775808.0 ? (ptrdiff_t)n : PTRDIFF_MIN;
}
#undef lua_number2int
#define lua_number2int(i, n) ((i) = quorate_int(n))
#undef lua_number2integer
#define lua_number2integer(i, n) ((i) = quorate_integer(n))

/* Addresses as text. An arena starts at a multiple of 4 GiB, so the lower half is the place in the arena. */
static inline int quorate_print(char *text, const char *format, ...) {
  va_list arguments;
  int length;
  va_start(arguments, format);
  length = strcmp(format, "%p") == 0 ? quorate_pointer(text, (unsigned int)(uintptr_t)va_arg(arguments, void *))
                                     : vsprintf(text, format, arguments);
  va_end(arguments);
  return length;
}
#define sprintf quorate_print

/* Each arena starts with what is left of the budget, in nanoseconds, the place after the last key that `next` returned, whether
 * a native function runs, whether the script runs under `Rules::Measured`, and whether a block of `quorate_constants` may have
 * changed. */

#define quorate_arena(inside) ((uintptr_t)(inside) & ~(uintptr_t)0xffffffff)
#define quorate_left(inside) (*(int64_t *)quorate_arena(inside))
#define quorate_last(inside) (*(int32_t *)(quorate_arena(inside) + 8))
#define quorate_native(inside) (*(uint8_t *)(quorate_arena(inside) + 12))
#define quorate_measured(inside) (*(uint8_t *)(quorate_arena(inside) + 14))
#define quorate_disturbed(inside) (*(uint8_t *)(quorate_arena(inside) + 15))

/* Charges work that `Rules::Estimated` does not count. */
static inline void quorate_measure(const void *inside, int64_t nanoseconds) {
  if (quorate_measured(inside)) quorate_left(inside) -= nanoseconds;
}

/* Returns a charge for work that was not done. A script that has run out of budget may have seen that, so it must still end. */
static inline void quorate_refund(const void *inside, int64_t nanoseconds) {
  if (quorate_left(inside) >= 0) quorate_measure(inside, -nanoseconds);
}

static inline int quorate_compare(const char *a, const char *b) {
  int order;
  if (*a != *b) return (int)(unsigned char)*a - (int)(unsigned char)*b;
  /* A script without a budget left ends soon, whatever this returns. */
  if (quorate_left(a) < 0) return 1;
  if (!quorate_measured(a)) {
    quorate_left(a) -= 10 + (int64_t)(strlen(a) / 8);
    return strcmp(a, b);
  }
  quorate_left(a) -= 10;
  for (; (order = strncmp(a, b, 256)) == 0 && strnlen(a, 256) == 256; a += 256, b += 256) quorate_left(a) -= 32;
  return order;
}
#define strcoll quorate_compare

#include "ldebug.h"
#include "ldo.h"
#include "lfunc.h"
#include "lgc.h"
#include "llex.h"
#include "lmem.h"
#include "lobject.h"
#include "lopcodes.h"
#include "lparser.h"
#include "lstate.h"
#include "lstring.h"
#include "ltable.h"
#include "lundump.h"
#include "lvm.h"
#include "lzio.h"

/* `src/stack.rs` relies on these. */
_Static_assert(sizeof(TValue) == 16 && offsetof(TValue, tt) == 8 && offsetof(CallInfo, top) == 16, "layout of values");
_Static_assert(offsetof(lua_State, top) == 16 && offsetof(lua_State, base) == 24 && offsetof(lua_State, ci) == 40 &&
                   offsetof(lua_State, stack_last) == 56,
               "layout of states");
_Static_assert(2 * LUAI_MAXCSTACK == 16000, "values of a call");

/* Texts that are taken for numbers lie in an arena, too, and may be long. Without a budget left, none is a number. */
static inline int quorate_can_read(const char *text, char **end) {
  *end = (char *)text;
  if (quorate_left(text) < 0) return 0;
  quorate_left(text) -= quorate_measured(text) ? 20 + (int64_t)strlen(text) / 16 : 3 * (int64_t)strlen(text);
  return 1;
}
/* Charges the number, the blanks after it, and the search for the end of `nan(`. */
static inline void quorate_has_read(const char *text, const char *end) {
  if (!quorate_measured(text)) return;
  quorate_left(text) -= 3 * (end - text + (int64_t)(*end == '(' ? strlen(end) : strspn(end, " \t\n\v\f\r")));
  /* Many digits may need arithmetic with long numbers. */
  if (end - text > 20) quorate_left(text) -= 300;
}
static inline double quorate_read(const char *text, char **end) {
  double number;
  if (!quorate_can_read(text, end)) return 0;
  number = quorate_parse(text, end);
  quorate_has_read(text, *end);
  return number;
}
static inline unsigned long quorate_read_digits(const char *text, char **end, int base) {
  unsigned long number;
  if (!quorate_can_read(text, end)) return 0;
  number = quorate_digits(text, end, base);
  quorate_has_read(text, *end);
  return number;
}
/* Integers have a fast path. */
static inline int quorate_write(lua_State *L, char *text, double number) {
  quorate_left(L) -= 100;
  if (number != (double)quorate_integer(number) || fabs(number) >= 1e14) quorate_measure(L, 400);
  return quorate_format(text, number);
}

/* Ends a script without a budget left, where errors may pass. */
static inline void quorate_check(lua_State *L) {
  if (quorate_left(L) < 0 && !quorate_native(L) && L->errorJmp) luaD_throw(L, LUA_ERRMEM);
}

/* Keys can be chosen so that they all collide, and so that they do only when the table grows. */
static inline Node **quorate_follow(Node *node, const Node *dummy) {
  if (node != dummy) quorate_left(node) -= 5;
  return &node->i_key.nk.next;
}
#undef gnext
#define gnext(node) (*quorate_follow((Node *)(node), dummynode))
#undef setobjt2t
#define setobjt2t(L, to, from) \
  do { \
    quorate_check(L); \
    setobj(L, to, from); \
  } while (0)

/* Calls clear and copy as many values as they make room for. Functions that need no memory end here without a budget left. */
#undef luaD_checkstack
#define luaD_checkstack(L, n) \
  do { \
    quorate_left(L) -= 2 * (n); \
    quorate_check(L); \
    if ((char *)L->stack_last - (char *)L->top <= (n) * (int)sizeof(TValue)) luaD_growstack(L, n); \
  } while (0)

/* Read-only tables. Lua's collector leaves the highest bit of the mark alone. */

#define QUORATE_READONLY 0x80

static inline void quorate_check_writable(lua_State *L, Table *table) {
  if (table->marked & QUORATE_READONLY) luaG_runerror(L, "Attempt to modify a readonly table");
}
/* A new key may need other places for all keys. For that, Lua also counts the elements of the array. */
static inline TValue *quorate_charge_growth(lua_State *L, Table *table, const Node *before, TValue *value) {
  if (table->node != before) quorate_left(L) -= 2 * table->sizearray;
  return value;
}
static inline TValue *quorate_set(lua_State *L, Table *table, const TValue *key) {
  const Node *before = table->node;
  quorate_check_writable(L, table);
  quorate_check(L);
  return quorate_charge_growth(L, table, before, luaH_set(L, table, key));
}
static inline TValue *quorate_setnum(lua_State *L, Table *table, int key) {
  const Node *before = table->node;
  quorate_check_writable(L, table);
  quorate_left(L) -= 5;
  quorate_check(L);
  return quorate_charge_growth(L, table, before, luaH_setnum(L, table, key));
}
/* Lua's library for tables moves, joins and sorts elements in loops of its own. */
static inline const TValue *quorate_getnum(Table *table, int key) {
  quorate_left(table) -= 20;
  return luaH_getnum(table, key);
}
/* Searches for the end of the array. If elements follow the part that is stored as an array, Lua doubles the index until it
 * finds none. If the index overflows first, Lua looks at each element. */
static inline int quorate_getn(Table *table) {
  int length = luaH_getn(table);
  int64_t index = table->sizearray + 1;
  quorate_left(table) -= 20;
  if (!quorate_measured(table)) {
    if (!ttisnil(luaH_getnum(table, (int)index))) quorate_left(table) -= 2 * (int64_t)length;
    return length;
  }
  for (; index <= MAX_INT && !ttisnil(luaH_getnum(table, (int)index)); index *= 2) quorate_left(table) -= 30;
  if (index > MAX_INT) quorate_left(table) -= 2 * (int64_t)length;
  return length;
}
static inline int quorate_lessthan(lua_State *L, const TValue *a, const TValue *b) {
  quorate_left(L) -= 10;
  /* A bad order of elements takes quadratic time. */
  quorate_check(L);
  return luaV_lessthan(L, a, b);
}
/* Looks for a metamethod, perhaps through many tables. */
static inline const TValue *quorate_gettm(Table *events, TMS event, TString *name) {
  quorate_left(events) -= 20;
  return luaT_gettm(events, event, name);
}

/* Writes the first pair at or after a place in the order of `next`, and returns the place after it, or 0. */
static inline int quorate_scan(lua_State *L, Table *table, int place, StkId to) {
  int size = table->sizearray + sizenode(table);
  int from = place;
  for (; place < size; place++) {
    Node *node = place < table->sizearray ? NULL : gnode(table, place - table->sizearray);
    const TValue *value = node ? gval(node) : &table->array[place];
    if (ttisnil(value)) continue;
    if (node) {
      setobj2s(L, to, key2tval(node));
    } else {
      setnvalue(to, cast_num(place + 1));
    }
    setobj2s(L, to + 1, value);
    quorate_left(L) -= 20 + 2 * (place - from);
    return place + 1;
  }
  quorate_left(L) -= 2 * (place - from);
  return 0;
}
/* The place after a key in the order of `next`. */
static inline int quorate_after(Table *table, const TValue *key) {
  const TValue *value = luaH_get(table, key);
  if (value >= table->array && value < table->array + table->sizearray) return (int)(value - table->array) + 1;
  return value == luaO_nilobject ? 0 : table->sizearray + (int)((const Node *)value - table->node) + 1;
}
/* Whether a key is the one before a place. */
static inline int quorate_is_before(Table *table, const TValue *key, int place) {
  if (place < 1 || place > table->sizearray + sizenode(table)) return 0;
  if (place <= table->sizearray) return ttisnumber(key) && nvalue(key) == cast_num(place);
  return luaO_rawequalObj(key2tval(gnode(table, place - table->sizearray - 1)), key);
}
/* `next` skips empty places, of which an emptied table has many. The arena remembers the last place: to look for the key again
 * would take as long as the chain that it is in. */
static inline int quorate_next(lua_State *L, Table *table, StkId key) {
  int place = quorate_last(L);
  if (ttisnil(key)) {
    place = 0;
  } else if (!quorate_is_before(table, key, place)) {
    place = quorate_after(table, key);
    if (place == 0) {
      /* The collector has removed the key, or the table never had it. */
      quorate_left(L) -= 2 * (table->sizearray + sizenode(table));
      return luaH_next(L, table, key);
    }
  }
  place = quorate_scan(L, table, place, key);
  quorate_last(L) = place;
  return place != 0;
}

/* A coroutine that does not run has no handler for errors, but gets arguments. What needs memory there must not fail. */
static inline void *quorate_realloc(lua_State *L, void *block, size_t old, size_t size) {
  uint8_t native = quorate_native(L);
  if (L->errorJmp == NULL) quorate_native(L) = 1;
  block = luaM_realloc_(L, block, old, size);
  quorate_native(L) = native;
  return block;
}

/* Redis hashes whole strings, Lua up to 32 of their bytes. That decides the order of `pairs`. */
static inline TString *quorate_newlstr(lua_State *L, const char *text, size_t length) {
  stringtable *strings = &G(L)->strt;
  unsigned int hash = (unsigned int)length;
  size_t left;
  GCObject *other;
  TString *string;
  for (left = length; left > 0; left--) hash ^= (hash << 5) + (hash >> 2) + (unsigned char)text[left - 1];
  quorate_left(L) -= (int64_t)length;
  for (other = strings->hash[lmod(hash, strings->size)]; other != NULL; other = other->gch.next) {
    quorate_left(L) -= 5;
    string = rawgco2ts(other);
    if (string->tsv.hash == hash && string->tsv.len == length && memcmp(text, getstr(string), length) == 0) {
      if (isdead(G(L), other)) changewhite(other);
      return string;
    }
  }
  if (length > MAX_SIZET / 2) luaM_toobig(L);
  string = (TString *)quorate_realloc(L, NULL, 0, sizeof(TString) + length + 1);
  string->tsv.tt = LUA_TSTRING;
  string->tsv.marked = luaC_white(G(L));
  string->tsv.reserved = 0;
  string->tsv.hash = hash;
  string->tsv.len = length;
  memcpy(string + 1, text, length);
  ((char *)(string + 1))[length] = '\0';
  string->tsv.next = strings->hash[lmod(hash, strings->size)];
  strings->hash[lmod(hash, strings->size)] = obj2gco(string);
  strings->nuse++;
  if (strings->nuse > (lu_int32)strings->size && strings->size <= MAX_INT / 2) {
    /* All strings get new links. */
    quorate_disturbed(L) = 1;
    luaS_resize(L, strings->size * 2);
  }
  return string;
}

/* Sources may come in pieces of any size, from a function that costs little. */
static inline int quorate_fill(ZIO *from) {
  int first = luaZ_fill(from);
  if (first != EOZ) quorate_left(from->L) -= 20 * (int64_t)from->n;
  quorate_check(from->L);
  return first;
}
static inline int quorate_lookahead(ZIO *from) {
  int first = luaZ_lookahead(from);
  if (first != EOZ) quorate_left(from->L) -= 20 * (int64_t)from->n;
  quorate_check(from->L);
  return first;
}

/* Returns what was charged for the part of a source that follows a syntax error. */
static inline int quorate_compile(lua_State *L, ZIO *from, const char *name) {
  int status = luaD_protectedparser(L, from, name);
  if (status == LUA_ERRSYNTAX && (ptrdiff_t)from->n > 0) quorate_refund(L, 20 * (int64_t)from->n);
  return status;
}
/* Nothing refers to the name of a chunk while its first piece is read, so the reader can make the collector free the name
 * (CVE-2025-49844). Looking it up again finds or recreates it. Unlike an anchor on the stack, this moves no other value. */
static inline void quorate_setinput(lua_State *L, LexState *lexer, ZIO *from, TString *source, const char *name) {
  int64_t left;
  luaX_setinput(L, lexer, from, source);
  left = quorate_left(L);
  lexer->source = quorate_newlstr(L, name, strlen(name));
  quorate_left(L) = left;
}

/* The compiler looks for each name among the local variables of all functions around it, and follows the list of jumps to the
 * end of a statement for each new one. */
static inline void quorate_token(LexState *from) {
  const FuncState *function;
  luaX_next(from);
  if (from->t.token == TK_NAME) {
    for (function = from->fs; function; function = function->prev) quorate_left(from->L) -= function->nactvar;
  }
  quorate_check(from->L);
}
static inline int quorate_jump(const Instruction *jump) {
  quorate_left(jump) -= 2;
  return GETARG_sBx(*jump);
}
/* Errors can name a function far up the stack. */
static inline int quorate_getstack(lua_State *L, int level, lua_Debug *about) {
  int depth = (int)(L->ci - L->base_ci);
  if (level > 0) quorate_left(L) -= 2 * (level < depth ? level : depth);
  return lua_getstack(L, level, about);
}
/* Errors name the variable that they are about. */
static inline const char *quorate_getlocalname(const Proto *function, int number, int at) {
  quorate_left(function) -= 2 * function->sizelocvars;
  return luaF_getlocalname(function, number, at);
}

/* Errors show one end of their chunk's name, but Lua searches all of it. Only a name that starts with `=` is no `TString`. */
static inline void quorate_chunkid(char *to, const char *name, size_t size) {
  char part[256];
  size_t length = *name == '=' ? 0 : ((const TString *)name - 1)->tsv.len;
  if (length >= sizeof part) {
    memcpy(part, *name == '@' ? name + length - (sizeof part - 1) : name, sizeof part - 1);
    part[0] = *name;
    part[sizeof part - 1] = '\0';
    name = part;
  }
  luaO_chunkid(to, name, size);
}

/* The budget's hook charges whole steps of a coroutine's instructions. The incomplete step is charged while it does not run. */
static inline int quorate_resume(lua_State *L, int arguments) {
  int status;
  quorate_refund(L, 8 * (L->basehookcount - L->hookcount));
  status = lua_resume(L, arguments);
  quorate_measure(L, 100 + 8 * (L->basehookcount - L->hookcount));
  return status;
}

/* The collector may change or free any object. */
static inline void quorate_step(lua_State *L) {
  quorate_disturbed(L) = 1;
  luaC_step(L);
}
static inline void quorate_fullgc(lua_State *L) {
  quorate_disturbed(L) = 1;
  luaC_fullgc(L);
}

/* The collector pays for each object that it marks, and for each that it keeps or that is new. */
static inline void quorate_blacken(GCObject *object) {
  int64_t values = 0;
  if (object->gch.tt == LUA_TTABLE) values = object->h.sizearray + 2 * sizenode(&object->h);
  if (object->gch.tt == LUA_TTHREAD) values = object->th.stacksize;
  if (object->gch.tt == LUA_TPROTO) values = object->p.sizek + object->p.sizep + object->p.sizelocvars;
  quorate_measure(object, 20 + 2 * values);
  gray2black(object);
}
#undef gray2black
#define gray2black(object) quorate_blacken(object)
#undef luaC_white
#define luaC_white(g) (quorate_measure(g, 10), cast(lu_byte, (g)->currentwhite & WHITEBITS))

/* The collector searches `__mode` for `k` and `v` at each visit of a weak table. The string may be long, so its mark keeps the
 * answers, in bits that Lua uses only for tables. */
#define QUORATE_SEARCHED 0x80
static inline const char *quorate_weakness(const char *mode, int letter) {
  lu_byte *mark = &((TString *)mode - 1)->tsv.marked;
  if (!(*mark & QUORATE_SEARCHED)) {
    *mark |= QUORATE_SEARCHED | (strchr(mode, 'k') != NULL) << KEYWEAKBIT | (strchr(mode, 'v') != NULL) << VALUEWEAKBIT;
  }
  return testbit(*mark, letter == 'k' ? KEYWEAKBIT : VALUEWEAKBIT) ? mode : NULL;
}

/* A new closure searches the list of open upvalues. An error searches its function's instructions for a variable's name. */
#undef ngcotouv
#define ngcotouv(object) (quorate_measure(L, 2), &(object)->uv)
#undef testAMode
#define testAMode(operation) (quorate_measure(pt, 8), luaP_opmodes[operation] & (1 << 6))

/* Compiled code could break the interpreter's memory: only sources are loaded. */
#define quorate_undump luaY_parser

/* Each file of Lua defines a macro with its own name, like `ltable_c`, as empty. There the names of its functions stay. Everywhere
 * else they become the ones above. */
#define QUORATE_JOIN_(a, b) a##_##b
#define QUORATE_JOIN(a, b) QUORATE_JOIN_(a, b)

#define QUORATE_SET_ luaH_set
#define QUORATE_SET_ltable_c quorate_set
#define luaH_set QUORATE_JOIN(QUORATE_SET, ltable_c)
#define QUORATE_SETNUM_ luaH_setnum
#define QUORATE_SETNUM_ltable_c quorate_setnum
#define luaH_setnum QUORATE_JOIN(QUORATE_SETNUM, ltable_c)
#define QUORATE_NEXT_ luaH_next
#define QUORATE_NEXT_ltable_c quorate_next
#define QUORATE_GETNUM_ luaH_getnum
#define QUORATE_GETNUM_ltable_c quorate_getnum
#define luaH_getnum QUORATE_JOIN(QUORATE_GETNUM, ltable_c)
#define QUORATE_GETN_ luaH_getn
#define QUORATE_GETN_ltable_c quorate_getn
#define luaH_getn QUORATE_JOIN(QUORATE_GETN, ltable_c)
#define QUORATE_LESSTHAN_ luaV_lessthan
#define QUORATE_LESSTHAN_lvm_c quorate_lessthan
#define luaV_lessthan QUORATE_JOIN(QUORATE_LESSTHAN, lvm_c)
#define luaH_next QUORATE_JOIN(QUORATE_NEXT, ltable_c)
#define QUORATE_GETTM_ luaT_gettm
#define QUORATE_GETTM_ltm_c quorate_gettm
#define luaT_gettm QUORATE_JOIN(QUORATE_GETTM, ltm_c)
#define QUORATE_NEWLSTR_ luaS_newlstr
#define QUORATE_NEWLSTR_lstring_c quorate_newlstr
#define luaS_newlstr QUORATE_JOIN(QUORATE_NEWLSTR, lstring_c)
#define QUORATE_FILL_ luaZ_fill
#define QUORATE_FILL_lzio_c quorate_fill
#define luaZ_fill QUORATE_JOIN(QUORATE_FILL, lzio_c)
#define QUORATE_LOOKAHEAD_ luaZ_lookahead
#define QUORATE_LOOKAHEAD_lzio_c quorate_lookahead
#define luaZ_lookahead QUORATE_JOIN(QUORATE_LOOKAHEAD, lzio_c)
#define QUORATE_REALLOC_ luaM_realloc_
#define QUORATE_REALLOC_lmem_c quorate_realloc
#define luaM_realloc_ QUORATE_JOIN(QUORATE_REALLOC, lmem_c)
#define QUORATE_TOKEN_ luaX_next
#define QUORATE_TOKEN_llex_c quorate_token
#define luaX_next QUORATE_JOIN(QUORATE_TOKEN, llex_c)
#define QUORATE_GETSTACK_ lua_getstack
#define QUORATE_GETSTACK_ldebug_c quorate_getstack
#define lua_getstack QUORATE_JOIN(QUORATE_GETSTACK, ldebug_c)
#define QUORATE_LOCALNAME_ luaF_getlocalname
#define QUORATE_LOCALNAME_lfunc_c quorate_getlocalname
#define luaF_getlocalname QUORATE_JOIN(QUORATE_LOCALNAME, lfunc_c)
#define QUORATE_JUMP_(jump) quorate_jump(&(jump))
#define QUORATE_JUMP_lcode_c(jump) (GETARG_Bx(jump) - MAXARG_sBx)
#undef GETARG_sBx
#define GETARG_sBx(jump) QUORATE_JOIN(QUORATE_JUMP, lcode_c)(jump)
#define QUORATE_COMPILE_ luaD_protectedparser
#define QUORATE_COMPILE_ldo_c quorate_compile
#define luaD_protectedparser QUORATE_JOIN(QUORATE_COMPILE, ldo_c)
#define QUORATE_SETINPUT_ luaX_setinput
#define QUORATE_SETINPUT_llex_c(L, lexer, from, source) quorate_setinput(L, lexer, from, source, name)
#define luaX_setinput QUORATE_JOIN(QUORATE_SETINPUT, llex_c)
#define QUORATE_CHUNKID_ luaO_chunkid
#define QUORATE_CHUNKID_lobject_c quorate_chunkid
#define luaO_chunkid QUORATE_JOIN(QUORATE_CHUNKID, lobject_c)
#define QUORATE_RESUME_ lua_resume
#define QUORATE_RESUME_ldo_c quorate_resume
#define lua_resume QUORATE_JOIN(QUORATE_RESUME, ldo_c)
#define QUORATE_STEP_ luaC_step
#define QUORATE_STEP_lgc_c quorate_step
#define luaC_step QUORATE_JOIN(QUORATE_STEP, lgc_c)
#define QUORATE_FULLGC_ luaC_fullgc
#define QUORATE_FULLGC_lgc_c quorate_fullgc
#define luaC_fullgc QUORATE_JOIN(QUORATE_FULLGC, lgc_c)
#define QUORATE_STRCHR_ quorate_weakness
#define QUORATE_STRCHR_lgc_c strchr
#undef strchr
#define strchr QUORATE_JOIN(QUORATE_STRCHR, lgc_c)
#define QUORATE_POW_(a, b) (quorate_measure(L, 60), quorate_pow(a, b))
#define QUORATE_POW_lvm_c(a, b) quorate_pow(a, b)
#undef luai_numpow
#define luai_numpow(a, b) QUORATE_JOIN(QUORATE_POW, lvm_c)(a, b)
/* Outside the main loop, Lua moves any number of arguments and results. */
#define QUORATE_MOVE_(L, to, from) setobj(L, to, from)
#define QUORATE_MOVE_lvm_c(L, to, from) \
  do { \
    quorate_measure(L, 1); \
    setobj(L, to, from); \
  } while (0)
#undef setobjs2s
#define setobjs2s(L, to, from) QUORATE_JOIN(QUORATE_MOVE, lvm_c)(L, to, from)
#define QUORATE_UNDUMP_ luaU_undump
#define QUORATE_UNDUMP_lundump_c quorate_undump
#define luaU_undump QUORATE_JOIN(QUORATE_UNDUMP, lundump_c)

/* What the Rust side needs beyond Lua's interface. Each file of Lua has a copy, of which the linker keeps one. */

/* Makes the table at an index read-only, or writable again. */
__attribute__((weak)) void quorate_protect(lua_State *L, int index, int readonly) {
  Table *table = (Table *)lua_topointer(L, index);
  if (!readonly && table != hvalue(gt(L))) quorate_disturbed(L) = 1;
  table->marked = (lu_byte)(readonly ? table->marked | QUORATE_READONLY : table->marked & ~QUORATE_READONLY);
}

__attribute__((weak)) int quorate_readonly(lua_State *L, int index) {
  return (((Table *)lua_topointer(L, index))->marked & QUORATE_READONLY) != 0;
}

/* Pushes the first pair at or after a place in the order of `next`, and returns the place after it, or 0. Cannot fail, unlike
 * `lua_next`, if the stack has room. */
__attribute__((weak)) int quorate_pair(lua_State *L, int index, int place) {
  place = quorate_scan(L, (Table *)lua_topointer(L, index), place, L->top);
  if (place) L->top += 2;
  return place;
}

/* False if the table at an index has only its array part. */
__attribute__((weak)) int quorate_has_nodes(lua_State *L, int index) {
  const Table *table = (const Table *)lua_topointer(L, index);
  return table->lsizenode > 0 || !ttisnil(&table->node->i_val);
}

/* Makes the C function at an index run other code. Needs no memory. */
__attribute__((weak)) void quorate_redirect(lua_State *L, int index, lua_CFunction code) {
  ((Closure *)lua_topointer(L, index))->c.f = code;
}

/* Lua makes this message where nothing may fail. */
__attribute__((weak)) void quorate_prepare(lua_State *L) { luaS_fix(luaS_newliteral(L, "error in error handling")); }

/* Like `lua_checkstack`, with a higher limit: a function with as many arguments as Lua allows needs room, too. */
__attribute__((weak)) int quorate_checkstack(lua_State *L, int values) {
  if (L->top - L->base + values > 2 * LUAI_MAXCSTACK) return 0;
  luaD_checkstack(L, values);
  if (L->ci->top < L->top + values) L->ci->top = L->top + values;
  return 1;
}

static void quorate_run_rawset(lua_State *L, void *table) { lua_rawset(L, *(int *)table); }
/* Like `lua_rawset`, in protected mode. */
__attribute__((weak)) int quorate_rawset(lua_State *L, int table) {
  return luaD_rawrunprotected(L, quorate_run_rawset, &table);
}

/* Raises the value on top of the stack without a call of the error handler. */
__attribute__((weak)) void quorate_rethrow(lua_State *L) { luaD_throw(L, LUA_ERRRUN); }

/* Unwinds a script that must end. Needs no memory. */
__attribute__((weak)) void quorate_stop(lua_State *L) { luaD_throw(L, LUA_ERRMEM); }

struct quorate_call {
  StkId function;
  int results;
};
static void quorate_run_call(lua_State *L, void *data) {
  struct quorate_call *call = (struct quorate_call *)data;
  luaD_call(L, call->function, call->results);
}
/* Calls a function in protected mode like `lua_pcall`, but keeps the error handler, which sees the stack of the error. */
__attribute__((weak)) int quorate_pcall(lua_State *L, int arguments, int results) {
  struct quorate_call call;
  int status;
  call.function = L->top - (arguments + 1);
  call.results = results;
  status = luaD_pcall(L, quorate_run_call, &call, savestack(L, call.function), L->errfunc);
  if (results == LUA_MULTRET && L->top >= L->ci->top) L->ci->top = L->top;
  return status;
}

/* Userdata whose finalizer never runs: it could fail in the middle of anything. */
__attribute__((weak)) void quorate_mark_finalized(lua_State *L, int index) {
  void *data = lua_touserdata(L, index);
  if (data) l_setbit(((Udata *)data - 1)->uv.marked, FINALIZEDBIT);
}

/* Reports the blocks that no run changes or frees unless it sets `quorate_disturbed`. Call it right after a full collection:
 * then all objects are white, so no barrier changes a mark. Empty blocks are reported, too. */
__attribute__((weak)) void quorate_constants(lua_State *L, void (*report)(void *, const void *, size_t), void *data) {
  GCObject *object;
  int bucket;
  for (bucket = 0; bucket < G(L)->strt.size; bucket++) {
    /* New strings come first in their bucket, so the links of the others stay. */
    for (object = G(L)->strt.hash[bucket]; object; object = object->gch.next) report(data, object, sizestring(&object->ts.tsv));
  }
  for (object = G(L)->rootgc; object; object = object->gch.next) {
    if (object->gch.tt == LUA_TPROTO) {
      const Proto *function = &object->p;
      report(data, function, sizeof *function);
      report(data, function->k, function->sizek * sizeof *function->k);
      report(data, function->code, function->sizecode * sizeof *function->code);
      report(data, function->p, function->sizep * sizeof *function->p);
      report(data, function->lineinfo, function->sizelineinfo * sizeof *function->lineinfo);
      report(data, function->locvars, function->sizelocvars * sizeof *function->locvars);
      report(data, function->upvalues, function->sizeupvalues * sizeof *function->upvalues);
    } else if (object->gch.tt == LUA_TFUNCTION && object->cl.c.isC && object->cl.c.nupvalues <= 1) {
      /* `setfenv` rejects C functions, and none of them replaces its first upvalue. */
      report(data, object, sizeCclosure(object->cl.c.nupvalues));
    } else if (object->gch.tt == LUA_TTABLE && (object->h.marked & QUORATE_READONLY) && &object->h != hvalue(gt(L))) {
      /* The table itself caches which metamethods it lacks. Tables without fields share a node outside the arena. */
      if (quorate_arena(object->h.node) == quorate_arena(L)) report(data, object->h.node, sizenode(&object->h) * sizeof(Node));
    }
  }
}

__attribute__((weak)) size_t quorate_memory(lua_State *L) { return G(L)->totalbytes; }

#endif

/* Turns on Lua's internal assertions. Those of its interface stay off: Lua's own libraries use the spare slots of the stack. */
#include <assert.h>
#define lua_assert(condition) assert(condition)

/* As in `shim.h`, which comes after this file. */
#define LUA_CORE
#define loslib_c
#include "llimits.h"
#undef LUA_CORE
#undef loslib_c

#undef api_check
#define api_check(L, condition) ((void)0)

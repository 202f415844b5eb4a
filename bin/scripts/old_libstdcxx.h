// Defines the two functions that libtorch's wrapper needs, but the libstdc++ of RHEL 8 lacks.
// wheel.sh includes this in each C++ file.
#include <new>
#include <sstream>

template std::ostringstream::basic_ostringstream();

[[gnu::weak]] void std::__throw_bad_array_new_length() { throw std::bad_array_new_length(); }

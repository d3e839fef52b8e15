# JNA finds these classes and their fields by name.
-keep class com.sun.jna.** { *; }
-keep class roost.** { *; }
-dontwarn java.awt.**
